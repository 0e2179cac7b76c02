"""`python3 -m tools soak`: real nodes under faults, each soak with its verdict."""
