"""`python3 -m tools bench` and `eval`: this checkout beside other systems and earlier commits."""
