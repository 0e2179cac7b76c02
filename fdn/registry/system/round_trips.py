"""The request `fdn.node.rtt`: one node measures its round trips to other members, on each of the four channels.

Pings on `coordination` and `gossip` run between the control planes. Pings on `data` and `events` run between the user
loops, so they show the latency that calls and events really have.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Final, Protocol

import msgspec

from fdn.errors import BadRequest, Error, NotFound
from fdn.runtime.loops.loop_call import run_on
from fdn.runtime.membership.view import Member, View
from fdn.transports.channel import Channel

__all__ = ("RTT", "ControlSide", "RoundTrips")

RTT: Final = "fdn.node.rtt"
_CONTROL: Final = (Channel.COORDINATION, Channel.GOSSIP)
_COUNT_MAX: Final = 1000
_TIMEOUT_MS_MAX: Final = 60_000
_AT_ONCE_MAX: Final = 8  # members measured at once; more would distort each other's results
_LIVING: Final = ("alive", "suspect")


class ControlSide(Protocol):
    """The methods of the control plane that the measurement uses."""

    def view(self) -> View: ...

    async def ping(self, node: str, channel: Channel, timeout_s: float) -> None: ...


class _RttRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The request's payload.

    Attributes:
        nodes: Names or ids of members; empty means all other live members.
        channels: The channels to measure; empty means all four.
        count: Round trips per member and channel.
        timeout_ms: Timeout of each ping. A series ends at its first unanswered ping.
    """

    nodes: tuple[str, ...] = ()
    channels: tuple[Channel, ...] = ()
    count: int = 10
    timeout_ms: int = 1000


class RoundTrips:
    """Measures round trips to other members. `handle_request` runs on the control plane's loop.

    Args:
        ping: Pings a member on `data` or `events`, on the user's loop.
    """

    def __init__(
        self,
        control: ControlSide,
        loop: asyncio.AbstractEventLoop,
        ping: Callable[[str, Channel, float], Awaitable[None]],
    ) -> None:
        self._control = control
        self._loop = loop
        self._ping = ping

    async def handle_request(self, payload: Any) -> list[dict[str, Any]]:
        """Return a map for each member and channel: `node`, `name`, `channel`, `samples_us` (sorted) and `error`.

        Raises:
            BadRequest: The payload is invalid.
            NotFound: The payload names an unknown member.
        """
        request = _read(payload)
        members = _members(self._control.view(), request.nodes)
        channels = request.channels or tuple(Channel)
        turn = asyncio.Semaphore(_AT_ONCE_MAX)

        async def measure(member: Member) -> list[dict[str, Any]]:
            async with turn:
                return [await self._series(member, channel, request) for channel in channels]

        return [row for rows in await asyncio.gather(*map(measure, members)) for row in rows]

    async def _series(self, member: Member, channel: Channel, request: _RttRequest) -> dict[str, Any]:
        samples: list[float] = []
        timeout_s = request.timeout_ms / 1000
        ping = self._control.ping if channel in _CONTROL else self._ping

        async def sample() -> None:
            time = asyncio.get_running_loop().time
            await ping(member.node, channel, timeout_s)  # a warm-up that opens the link if needed, and is not counted
            for _ in range(request.count):
                started = time()
                await ping(member.node, channel, timeout_s)
                samples.append(round((time() - started) * 1e6, 1))

        error = ""
        try:
            if channel in _CONTROL:
                await sample()
            else:
                # Each ping has its own timeout on the user's loop, unless user code blocks that loop.
                await run_on(self._loop, sample, timeout_s * (request.count + 1))
        except Error as problem:
            error = problem.message
        except TimeoutError:
            error = "this node's event loop is blocked"
        return {
            "node": member.node,
            "name": member.name,
            "channel": channel.value,
            "samples_us": sorted(samples),
            "error": error,
        }


def _read(payload: Any) -> _RttRequest:
    try:
        request = msgspec.convert({} if payload is None else payload, _RttRequest)
    except msgspec.ValidationError as error:
        raise BadRequest(f"{RTT}: {error}", hint="expected a map of nodes, channels, count and timeout_ms") from error
    for name, value, most in (
        ("count", request.count, _COUNT_MAX),
        ("timeout_ms", request.timeout_ms, _TIMEOUT_MS_MAX),
    ):
        if not 1 <= value <= most:
            raise BadRequest(f"{RTT}: {name}={value}", hint=f"expected 1 to {most}")
    return request


def _members(view: View, names: Collection[str]) -> Sequence[Member]:
    if not names:
        others = [member for member in view.members.values() if not member.me and member.status in _LIVING]
        return sorted(others, key=lambda member: (member.name, member.node))
    found: Mapping[str, Member | None] = {name: view.named(name) for name in names}
    for name, member in found.items():
        if member is None:
            raise NotFound(f"no member is named {name!r}", hint="`fdn members` lists them")
    return [member for member in found.values() if member is not None]
