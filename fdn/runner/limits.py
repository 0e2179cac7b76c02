"""The limits of one run in a place."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from fdn.errors import Error

if TYPE_CHECKING:
    from fdn.runner.slots import Holding

__all__ = ("RunLimits",)


class RunLimits(msgspec.Struct, frozen=True):
    """The limits of one run, and what its feature wants to know of them.

    Attributes:
        timeout_s: The time limit, from the start of the function.
        on_timeout: Called at the timeout. It returns the error that the run raises; the default is `WorkerTimeout`.
        on_start: Called when the run has a slot of its place. It may refuse the run by raising.
        holding: The slots that the feature has taken for the run, and releases. The run must then stop for real: its
            thread is interrupted, and a cancellation waits for the thread.
    """

    timeout_s: float | None = None
    on_timeout: Callable[[], Error] | None = None
    on_start: Callable[[], None] | None = None
    holding: "Holding | None" = None
