"""Requests that a member dial this node. A member replies on its own connection, so each node must be diallable.

- `open`: this node has begun to dial a far member. The member opens the link for its replies at the same time.
- `check`: the member tries this node's four ports, and reports the closed ones with `closed`.

A member dials only the endpoints that membership has for the requester. Wire format: `docs/spec/0002-members.md`.
"""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.runtime.control.control_links import ControlLinks
from fdn.runtime.membership.join_attempt import UNDIALLABLE_HINT
from fdn.scopes.background import cancel, settle, start_task
from fdn.topologies.errors import RemoteProtocolError
from fdn.transports.channel import Channel
from fdn.transports.errors import TransportError
from fdn.transports.transport import ConnectionEvent, EventKind, Transport
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.warnings.problems import Problem

__all__ = ("DIAL_BACK", "DialBack")

_log = logging.getLogger(__name__)
DIAL_BACK: Final = "fdn.dial_back"
_FAR_S: Final = 0.005  # the round trip from which a second handshake is worth a message
_CHECKERS: Final = 3
_CHECKS_MAX: Final = 16  # for other members, at once
_FIRST_CHECK_S: Final = 1.0  # after the first link, so that further members can take part
_DIAL_S: Final = 3.5  # outlasts two lost packets
_READ_S: Final = 0.2  # after a stall of this loop, for the events that have arrived meanwhile
_ROUND_S: Final = 5.0
_UNANSWERED_ROUNDS_MAX: Final = 6


class _DialBackMessage(msgspec.Struct, frozen=True, array_like=True):
    step: str
    channels: tuple[Channel, ...] = ()


class DialBack:
    """Both ends of the protocol, on the control plane's loop.

    Args:
        is_remote: Whether this node listens to other machines. Otherwise it requests no check.
        endpoints_of: Returns the endpoints of this node or of a live member; none for any other node.

    Attributes:
        open_link: Opens the data plane's link to a member on a channel.
        on_data_port: Gets whether no checker can dial this node's data port, after each round of the check.
    """

    def __init__(
        self,
        me: str,
        links: ControlLinks,
        loop: asyncio.AbstractEventLoop,
        *,
        transport: Transport,
        is_remote: bool,
        endpoints_of: Callable[[str], Mapping[str, str]],
        name_of: Callable[[str], str],
        round_trip_s: Callable[[str], float],
    ) -> None:
        self._me = me
        self._links = links
        self._transport = transport
        self._is_remote = is_remote
        self._loop = loop
        self._endpoints_of = endpoints_of
        self._name_of = name_of
        self._round_trip_s = round_trip_s
        self.open_link: Callable[[str, Channel], object] = lambda node, channel: None
        self.on_data_port: Callable[[bool], object] = lambda is_closed: None
        self._own_check: asyncio.Task[None] | None = None
        self._checks: dict[str, asyncio.Task[None]] = {}  # by requester
        self._reports: dict[str, tuple[Channel, ...] | None] = {}  # by checker of this round: the closed channels
        self._finding = ""

    def on_link_up(self) -> None:
        """Begin the check of this node's ports with its first link."""
        if self._own_check is None and self._is_remote:
            self._own_check = start_task(self._check_own_ports(), self._loop)

    def on_dial(self, node: str, channel: Channel) -> None:
        """Tell a far member that the data plane has begun to dial it."""
        if self._links.has_opened(node) and self._round_trip_s(node) >= _FAR_S:
            self._send(node, Channel.GOSSIP, _DialBackMessage("open", (channel,)))

    def on_message(self, sender: str, body: msgspec.Raw | bytearray) -> None:
        """Handle a member's message.

        Raises:
            RemoteProtocolError: The message is malformed.
        """
        try:
            message = msgspec.msgpack.decode(body, type=_DialBackMessage)
        except (ValueError, RecursionError) as error:
            raise RemoteProtocolError(f"{DIAL_BACK}: {error}") from None
        match message.step, message.channels:
            case "open", (channel,) if channel.carries_payloads:
                self.open_link(sender, channel)
            case "check", _ if sender not in self._checks and len(self._checks) < _CHECKS_MAX:
                task = self._checks[sender] = start_task(self._check(sender), self._loop)
                task.add_done_callback(lambda _: self._checks.pop(sender))
            case "closed", channels if sender in self._reports:
                self._reports[sender] = channels

    def problems(self, name: str) -> Iterator["Problem"]:
        """Yield the problem of this node, whose name is `name`, while no checker can dial one of its ports."""
        if self._finding:
            from fdn.warnings.problems import Problem

            yield Problem(
                kind="port_unreachable",
                subject=name,
                sentence=f"Members cannot dial {name}",
                reason=f"{self._finding}; {UNDIALLABLE_HINT}",
                look=f"fdn rtt {name}",
                node=name,
            )

    async def close(self) -> None:
        """End all checks. Idempotent."""
        tasks = [*filter(None, [self._own_check]), *self._checks.values()]
        cancel(*tasks)
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _check_own_ports(self) -> None:
        """Repeat the check until each port is open to some checker, or no member replies any more."""
        await asyncio.sleep(_FIRST_CHECK_S)
        unanswered = 0
        while unanswered < _UNANSWERED_ROUNDS_MAX:
            self._reports = dict.fromkeys(self._links.open_peers()[:_CHECKERS])
            for node in self._reports:
                self._send(node, Channel.GOSSIP, _DialBackMessage("check"))
            await asyncio.sleep(_ROUND_S)
            if not (reports := {node: it for node, it in self._reports.items() if it is not None}):
                unanswered += 1
                continue
            endpoints = self._endpoints_of(self._me)
            closed = [endpoints[it.value] for it in Channel if all(it in report for report in reports.values())]
            if not closed:
                break
            finding = f"{', '.join(sorted(map(self._name_of, reports)))} cannot dial {', '.join(closed)}"
            if not self._finding:
                _log.warning("%s, which this node advertises; %s", finding, UNDIALLABLE_HINT)
            self._finding = finding
            self.on_data_port(endpoints[Channel.DATA.value] in closed)
            unanswered = 0
        if self._finding:
            self.on_data_port(False)
        self._finding = ""

    async def _check(self, node: str) -> None:
        outcomes = await asyncio.gather(*(self._is_closed(node, channel) for channel in Channel))
        closed = tuple(itertools.compress(Channel, outcomes))
        channel = Channel.COORDINATION if Channel.GOSSIP in closed else Channel.GOSSIP
        self._send(node, channel, _DialBackMessage("closed", closed))

    async def _is_closed(self, node: str, channel: Channel) -> bool:
        """Dial a port without a HELLO, and return whether TCP has failed. The kernel of a busy process does accept."""
        if self._links.is_open(node, channel):
            return False
        ended: asyncio.Future[ConnectionEvent] = self._loop.create_future()
        endpoint = self._endpoints_of(node).get(channel.value, "")
        try:
            connection = self._transport.dial(channel, endpoint, lambda batch: None, lambda it: settle(ended, it), node)
        except TransportError:
            return False
        with contextlib.closing(connection):
            await asyncio.wait([ended], timeout=_DIAL_S)
            if not ended.done():
                await asyncio.wait([ended], timeout=_READ_S)
            if ended.done():
                return ended.result().kind in (EventKind.REFUSED, EventKind.UNREACHABLE)
            return connection.is_host_silent

    def _send(self, node: str, channel: Channel, message: _DialBackMessage) -> None:
        envelope = Envelope(Kind.CORE, DIAL_BACK, body=msgspec.Raw(msgspec.msgpack.encode(message)))
        self._links.send(node, channel, envelope, self._endpoints_of(node).get(channel.value, ""))
