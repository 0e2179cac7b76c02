"""Rolling restarts for `fdn upgrade`. They run in the command, with requests that every release answers."""

__all__ = ()
