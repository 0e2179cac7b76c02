"""The receiving side of a call: from a received frame up to the handler, and the reply back."""

__all__ = ()
