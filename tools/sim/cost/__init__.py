"""`sim cost`: counts the work of real nodes in virtual time, with few idle objects and with ten times as many."""
