"""Runs a blocking event handler again after it has raised."""

import time
from collections.abc import Callable
from typing import TypeVar

from fdn.messages.rerun_pauses import rerun_pauses

__all__ = ("call_with_retries",)

E = TypeVar("E")


def call_with_retries(handler: Callable[[E], object], event: E, retries: int, retried: Callable[[E], E]) -> None:
    """Call `handler` on its own thread, and repeat it up to `retries` times with the event that `retried` makes."""
    for pause_s in rerun_pauses(retries):
        try:
            handler(event)
            return
        except BaseException:  # no signal reaches this thread
            time.sleep(pause_s)
            event = retried(event)
    handler(event)
