"""The limits and callbacks of one run of a function, as an argument of `FunctionExecutor.run`."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from fdn.errors import Error

if TYPE_CHECKING:
    from fdn.runner.slots import HeldSlots

__all__ = ("RunLimits",)


class RunLimits(msgspec.Struct, frozen=True):
    """The limits of one run, and the callbacks of the feature that has started it.

    Attributes:
        timeout_s: The time limit, from the start of the function.
        on_timeout: Called at the timeout. It returns the error that the run raises; the default is `WorkerTimeout`.
        on_start: Called when the run has got a thread slot. It may refuse the run by raising.
        holding: The slots that the feature has acquired for the run, and will release. With them, the run must really
            stop: its thread is interrupted, and a cancellation waits for the thread.
    """

    timeout_s: float | None = None
    on_timeout: Callable[[], Error] | None = None
    on_start: Callable[[], None] | None = None
    holding: "HeldSlots | None" = None
