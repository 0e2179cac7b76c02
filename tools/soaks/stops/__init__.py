"""`soak stops`: `plan` draws a seed, `stage` runs it with the `peer` programs, and `judge` reads their record."""
