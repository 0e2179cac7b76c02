"""The base class of parts, their host, and the hooks that parts implement."""

__all__ = ()
