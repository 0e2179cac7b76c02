"""Splits a batch of requests or replies into messages that fit. An element may have a few bytes, or a mebibyte."""

from collections.abc import Callable, Sequence
from typing import TypeVar

from fdn.transports.errors import OversizedEnvelope

__all__ = ("send_fitting",)

_T = TypeVar("_T")


def send_fitting(
    batch: Sequence[_T], send: Callable[[Sequence[_T]], bool], refuse: Callable[[_T, OversizedEnvelope], object]
) -> bool:
    """Send a batch in one message if it fits, and else halve it. Return False if some of it had no route.

    Args:
        batch: The batch, which must not be empty.
        send: Sends one message, and returns whether there was a route. Raises `OversizedEnvelope` if it is too large.
        refuse: Called with an element that is too large by itself.
    """
    try:
        return send(batch)
    except OversizedEnvelope as error:
        if len(batch) == 1:
            refuse(batch[0], error)
            return True
    middle = len(batch) // 2
    halves = [send_fitting(half, send, refuse) for half in (batch[:middle], batch[middle:])]
    return all(halves)
