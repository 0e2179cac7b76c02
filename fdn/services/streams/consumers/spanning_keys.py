"""Warns when a consumer gets one key from two streams, whose leaders order their events independently."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from fdn.services.streams.consumers.event import order_key
from fdn.services.streams.consumers.feed import EventRun
from fdn.services.streams.consumers.options import DurableOptions
from fdn.warnings.state import KEY_SPANS_STREAMS

if TYPE_CHECKING:
    from fdn.warnings.log import WarningLog

__all__ = ("SpanningKeyDetector",)

_KEYS_MAX: Final = 4096
_RUNS_MAX: Final = 64  # examined in one pull


class SpanningKeyDetector:
    """Remembers the stream of a sample of recent keys, until it has warned once."""

    def __init__(self, warnings: "WarningLog", options: DurableOptions) -> None:
        self._warnings = warnings
        self._options = options
        self._streams: dict[bytes, str] = {}
        self._has_warned = False

    def examine(self, runs: Sequence[EventRun]) -> None:
        """Note the keys of one pull."""
        if self._has_warned:
            return
        if len(self._streams) >= _KEYS_MAX:
            self._streams.clear()
        for run in runs[:_RUNS_MAX]:
            key = order_key(run.events[0][0], self._options.ordered_by)
            if key and (other := self._streams.setdefault(key, run.feed.stream)) != run.feed.stream:
                self._has_warned = True
                detail = f"the streams {other} and {run.feed.stream} share a key, whose events may run out of order"
                self._warnings.warn(KEY_SPANS_STREAMS, f"the durable group {self._options.group}", detail)
                return
