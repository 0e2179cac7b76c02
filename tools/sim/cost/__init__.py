"""`sim cost`: counts the work of real nodes in virtual time, beside few idle things and beside ten times as many."""
