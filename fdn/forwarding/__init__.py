"""A node's side of its clients: it forwards their messages, and the messages for them."""

__all__ = ()
