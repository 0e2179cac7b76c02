"""The test that each attempt of a call with `wait=` must pass, at the calling node or at the calling client's node."""

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Final

from fdn.calls.caller import Caller
from fdn.errors import NotFound, Unreachable
from fdn.runtime.data.send_options import SendOptions

__all__ = ("place_in_line", "require_healthy", "wait_turn")

_TURN_S_MAX: Final = 0.5  # each call ahead polls more often, unless the service has vanished again


def require_healthy(caller: Caller, target: str, options: SendOptions | None) -> None:
    """Raise `NotFound` unless a healthy instance serves `target`. Without `wait=`, an unhealthy one gets the call."""
    if target.startswith("fdn."):  # fdn's own services are not announced
        return
    try:
        route = caller.route(target, options)
    except (NotFound, Unreachable) as error:
        raise NotFound(error.message, hint=error.hint, unoffered=target) from None
    if not route.is_well:
        hint = f"`fdn why {caller.service_of(route.to)}` shows each instance"
        raise NotFound(f"no healthy instance serves {target!r}", hint=hint, unoffered=target)


@contextlib.contextmanager
def place_in_line(caller: Caller, target: str, options: SendOptions | None) -> Iterator[asyncio.Event]:
    """Line up a waiting call behind this node's earlier ones of its key. The event is set when the call is first."""
    turn = asyncio.Event()
    name = turn if options is None or options.key is None else (target, options.match, options.key)
    line = caller.waiting_calls.setdefault(name, {})
    line[turn] = None
    next(iter(line)).set()
    try:
        yield turn
    finally:
        del line[turn]
        if line:
            next(iter(line)).set()
        else:
            del caller.waiting_calls[name]


async def wait_turn(turn: asyncio.Event, target: str, left_s: float) -> None:
    """Wait briefly for an event of `place_in_line`, or raise as `require_healthy` does."""
    try:
        async with asyncio.timeout(min(left_s, _TURN_S_MAX)):
            await turn.wait()
    except TimeoutError:
        raise NotFound(f"an earlier call of {target!r} with this key still waits", unoffered=target) from None
