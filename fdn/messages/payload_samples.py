"""The sampling of payloads for `fdn.messages.lossy_values`, which inspects only the first messages to each target.

A walk through each payload would slow every call. After its samples, a target is *settled*, and costs its sender one
set lookup. A program with only plain payloads imports no more than this module.
"""

import itertools
from typing import TYPE_CHECKING, Any, Final

from fdn.values.unset_marks import SCALARS

if TYPE_CHECKING:
    from fdn.warnings.kinds import Warn

__all__ = ("PayloadSamples",)

_SAMPLES: Final = 16
_TARGETS_MAX: Final = 4096
_VALUES_MAX: Final = 256  # the values of one payload that are checked; the rest counts as plain


class PayloadSamples:
    """Counts the inspected messages of one sender.

    Attributes:
        settled: The targets that need no more inspection.
    """

    def __init__(self) -> None:
        self.settled: set[str] = set()
        self._counts: dict[str, int] = {}

    def should_inspect(self, target: str, payload: Any) -> bool:
        """Count a message to an unsettled target, and return whether to inspect it."""
        if target not in self._counts and len(self._counts) >= _TARGETS_MAX:
            return False
        count = self._counts[target] = self._counts.get(target, 0) + 1
        if count >= _SAMPLES:
            self.settled.add(target)
        return not target.startswith("fdn.") and not _is_plain(payload)

    def inspect(self, target: str, payload: Any, warn: "Warn") -> None:
        """Warn of the changes to a payload whose receiver's annotations are unknown."""
        if self.should_inspect(target, payload):
            from fdn.messages.lossy_values import report_changes

            report_changes(warn, f"the payload for {target.partition('@')[0]}", payload, None)


def _is_plain(payload: Any) -> bool:
    values = [payload]
    for value in values:
        if type(value) in (dict, list, tuple):
            values += itertools.islice(value.values() if type(value) is dict else value, _VALUES_MAX - len(values))
        elif type(value) not in SCALARS:
            return False
    return True
