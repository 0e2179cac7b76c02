"""Shortens the timeout of a consensus request in a handler, so that its error still reaches the handler's caller."""

import asyncio
from typing import Final

from fdn.scopes.context import current_scope

__all__ = ("before_deadline",)

_RESERVE_SHARE: Final = 0.1
_RESERVE_MIN_S: Final = 0.1  # the requester checks for timeouts every 50 ms
_RESERVE_MAX_S: Final = 0.5


def before_deadline(timeout_s: float, reserve_share: float = 1.0) -> float:
    """Shorten `timeout_s` so that it ends 0.1 to 0.5 s before the inherited deadline.

    A deadline that is too near for that changes nothing: a task may outlive the handler that created it.

    Args:
        timeout_s: The request's own limit.
        reserve_share: The share of the reserve to keep; below 1 for the reply to a wait that was shortened already.
    """
    scope = current_scope()
    if scope is None or not scope.deadline_at:
        return timeout_s
    left_s = scope.deadline_at - asyncio.get_running_loop().time()
    reserve_s = min(max(left_s * _RESERVE_SHARE, _RESERVE_MIN_S), _RESERVE_MAX_S)
    return min(timeout_s, left_s - reserve_s * reserve_share) if left_s > 2 * reserve_s else timeout_s
