"""`python3 -m tools bench`: this checkout beside other systems and earlier commits."""
