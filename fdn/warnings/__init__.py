"""Warnings: fdn reports when it accepts a request, and then ignores, replaces or drops a part of it.

`log` is the mechanism. `messages`, `state` and `testing` declare the kinds, and `docs/reference/warnings.md`
lists them.
"""

from fdn.warnings.kinds import WarningKind

__all__ = ("WarningKind",)
