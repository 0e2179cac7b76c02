"""`fdn doctor`: its checks, the part that examines each member's machine for `--all`, and the support bundle."""

__all__ = ()
