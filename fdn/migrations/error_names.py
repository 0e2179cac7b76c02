"""The names under which 0.2.0 and 0.3.0 have stored fdn's error classes, in tasks, workflows and actors.

Those releases took the name from the class's module. Every store keeps an error's bytes as they are, and sends them to
its callers, so `fdn.errors.from_wire` translates the name.
"""

from typing import Final

__all__ = ("current_name",)

_CURRENT_NAMES: Final = {
    "fdn.coordination.kv:Compacted": "fdn.coordination.key_value.verbs:Compacted",  # 0.2.0
    "fdn.coordination.key_value.kv:Compacted": "fdn.coordination.key_value.verbs:Compacted",  # 0.3.0
}


def current_name(stored: str) -> str:
    """Return today's name of a stored error's class."""
    return _CURRENT_NAMES.get(stored, stored)
