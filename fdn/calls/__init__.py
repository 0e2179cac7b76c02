"""The sending side of a call: from `node.call` down to the socket."""

__all__ = ()
