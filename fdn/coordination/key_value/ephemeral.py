"""Remembers the keys that one node or client has written as ephemeral.

The store gives an ephemeral key to the session of its latest writer. So only the owner can rewrite such a key and keep
its lifetime. Another writer would take the key over, and its exit would delete the key while the owner still runs.

An entry names its session by a number that the owner never learns. The owner therefore remembers its keys.
"""

from typing import TYPE_CHECKING, Final

from fdn.warnings.state import EPHEMERAL_KEY_MADE_PERMANENT

if TYPE_CHECKING:
    from fdn.warnings.log import WarningLog

__all__ = ("OwnEphemeralKeys", "report_permanence")

_KEYS_MAX: Final = 65_536  # a forgotten key counts as another process's, so its update warns


class OwnEphemeralKeys(dict[str, None]):
    """An ordered set of keys, from the oldest write to the newest. A key may have been deleted or replaced since."""

    def note(self, key: str) -> None:
        """Record a write, even if its outcome is unknown."""
        self.pop(key, None)
        self[key] = None
        if len(self) > _KEYS_MAX:
            for oldest in list(self)[: _KEYS_MAX // 8]:
                self.pop(oldest, None)


def report_permanence(warnings: "WarningLog", method: str, *, is_done: bool = False) -> None:
    """Warn that a write makes an ephemeral key permanent. Unless the write `is_done`, `strict` raises `BadRequest`."""
    from fdn.runtime.diagnostics.call_site import call_site

    report = warnings.warn if is_done else warnings.warn_or_refuse
    report(EPHEMERAL_KEY_MADE_PERMANENT, method + call_site(), "the write makes an ephemeral key permanent")
