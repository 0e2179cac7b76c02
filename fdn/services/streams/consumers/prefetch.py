"""The number of events that a durable consumer fetches ahead: as many as it finishes in a quarter of a second."""

from collections.abc import Sized
from typing import Final

from fdn.services.streams.consumers.options import DurableOptions

__all__ = ("Prefetch",)

_PREFETCH_S: Final = 0.25
_PREFETCH_STEP: Final = 8  # the most that the prefetch count grows with each finished event
_NODE_PREFETCH_MAX: Final = 32_768
_DECAY: Final = 0.9  # the weight of the old value in the moving average of the handler time


class Prefetch:
    """Adapts `count` to the handler's time. `siblings` are the subscriptions that share the node's loop and memory."""

    def __init__(self, options: DurableOptions, siblings: Sized) -> None:
        self.count = 0
        self._mean_s = 0.0  # the moving average of the handler time
        self._options = options
        self._siblings = siblings

    def on_finished(self, seconds: float) -> None:
        self._mean_s = seconds + _DECAY * (self._mean_s - seconds) if self.count else seconds
        # The number of events that the workers finish in `_PREFETCH_S`.
        in_time = int(self._options.concurrency * _PREFETCH_S / (self._mean_s + 1e-9))
        share = _NODE_PREFETCH_MAX // (len(self._siblings) or 1)
        self.count = min(self.count + _PREFETCH_STEP, in_time, share, self._options.prefetch_max)
