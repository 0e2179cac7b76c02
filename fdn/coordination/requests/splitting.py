"""Splits a batch of questions or answers into messages that fit. Each may have a few bytes, or a mebibyte."""

from collections.abc import Callable, Sequence
from typing import TypeVar

from fdn.transports.errors import OversizedEnvelope

__all__ = ("send_fitting",)

_T = TypeVar("_T")


def send_fitting(
    things: Sequence[_T], send: Callable[[Sequence[_T]], bool], refuse: Callable[[_T, OversizedEnvelope], object]
) -> bool:
    """Send them in one message if they fit, else in several. False: there is no way for some of them.

    Args:
        things: At least one.
        send: Takes what goes into one message; raises if that is too large, and says whether there is a way.
        refuse: Takes one that is too large by itself.
    """
    try:
        return send(things)
    except OversizedEnvelope as error:
        if len(things) == 1:
            refuse(things[0], error)
            return True
    middle = len(things) // 2
    halves = [send_fitting(half, send, refuse) for half in (things[:middle], things[middle:])]
    return all(halves)
