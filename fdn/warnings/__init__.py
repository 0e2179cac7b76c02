"""What a node reports about itself: its problems, and the ids of the warnings that a program turns off."""

__all__ = ()
