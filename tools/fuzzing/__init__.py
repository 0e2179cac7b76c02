"""`python3 -m tools fuzz`: a hostile peer against real nodes."""
