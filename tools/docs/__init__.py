"""`python3 -m tools docs`: the generated pages, figures and pictures of the manual."""
