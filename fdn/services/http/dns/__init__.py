"""What a node answers to questions of DNS."""

__all__ = ()
