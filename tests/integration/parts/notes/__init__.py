"""A complete part: each node holds one note, and gossips it. A test copies this folder to `fdn/services/notes/`."""

__all__ = ()
