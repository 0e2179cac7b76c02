"""`python3 -m tools check` and `test`."""
