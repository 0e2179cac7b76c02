"""Keeps the order of a client's messages when the client moves to another node.

There are two cases. A client leaves a stopping node only after its forwarded messages have arrived: see `when_arrived`.
A client that has lost its connection names that connection in its next HELLO. The new node notifies the former node,
and delays its welcome until the former node has dropped the client's queued messages. Wire format: spec 0001, section
6.2.
"""

import asyncio
import contextlib
import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.calls.caller import Caller
from fdn.errors import Error
from fdn.messages.payloads import encode
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.links.link import Link
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import TaskSet, cancel_all, settle
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.calls.flow_queues import FlowQueues

__all__ = ("CLIENT_MOVED", "ClientHandover")

CLIENT_MOVED: Final = "fdn.moved"  # the `to` of the CORE that names a client's lost connection, and of its reply
# the timeout of the former node's reply; a frozen node fences its clients by itself
_FORMER_NODE_TIMEOUT_S: Final = 0.25
_FLUSH_TIMEOUT_S: Final = 0.75  # less than a client waits before it resumes sending through a draining node
_POLL_S: Final = 0.01
_moved_decoder = msgspec.msgpack.Decoder(tuple[str, int] | None)


class ClientHandover:
    """Both sides of a client's move: the new node's and the former node's. It runs on the data plane's loop."""

    def __init__(self, node: str, caller: Caller, links: DataLinks, queues: "FlowQueues") -> None:
        self._node = node
        self._caller = caller
        self._links = links
        self._queues = queues
        # the awaited replies of former nodes, by the id of the notice
        self._replies: dict[int, asyncio.Future[None]] = {}
        self._callbacks: list[Callable[[], object]] = []
        self._tasks = TaskSet("fdn-handover")

    def before_welcome(self, session: Session, welcome: Callable[[], object]) -> None:
        """Call `welcome` when no message of the client's former connection can arrive any more."""
        if not session.is_client or session.hello.former is None:
            welcome()
            return
        # The node of the client's lost connection, and the epoch that identifies that connection.
        node, epoch = session.hello.former
        if node == self._node:
            self._queues.on_moved(session.peer, session.channel, epoch)
            welcome()
        else:
            self._tasks.spawn(self._notify_former_node(session, node, epoch, welcome))

    def on_notice(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a member's notice that a client has moved to it, or the reply to this node's own notice."""
        if not isinstance(origin, Session) or origin.is_client:
            return
        try:
            moved = _moved_decoder.decode(envelope.body)
        except (msgspec.DecodeError, UnicodeError):
            origin.listener.count_unexpected(origin.source, 1)
            return
        # A reply has no body. A notice holds the client's id and the epoch of its former connection.
        if moved is None:
            settle(self._replies.get(envelope.id))
        else:
            self._queues.on_moved(moved[0], origin.channel, moved[1])
            self.when_arrived(functools.partial(origin.reply, Envelope(Kind.CORE, CLIENT_MOVED, envelope.id)))

    def when_arrived(self, callback: Callable[[], object]) -> None:
        """Call `callback` after `arrived`. Concurrent callers share one round of pings."""
        self._callbacks.append(callback)
        if len(self._callbacks) == 1:
            self._tasks.spawn(self._call_back())

    async def arrived(self) -> None:
        """Return when the members have read all messages that are on the links now, or after `_FLUSH_TIMEOUT_S`."""
        members = self._links.view.members
        links = [
            it for it in self._links.all_links() if it.connection and it.peer in members and members[it.peer].reachable
        ]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_FLUSH_TIMEOUT_S):
                await asyncio.gather(*map(self._confirm, links))

    async def close(self) -> None:
        """Cancel the notices and the rounds of pings that are in flight."""
        await cancel_all(*self._tasks)

    async def _notify_former_node(self, session: Session, node: str, epoch: int, welcome: Callable[[], object]) -> None:
        """Notify a client's former node of the move, wait briefly for its reply, and then call `welcome`."""
        number = self._caller.next_id()
        reply = self._replies[number] = asyncio.get_running_loop().create_future()
        try:
            with contextlib.suppress(Error, TimeoutError):
                link = self._links.link(node, session.channel)
                link.send_exempt(Envelope(Kind.CORE, CLIENT_MOVED, number, 0, None, encode((session.peer, epoch))))
                async with asyncio.timeout(_FORMER_NODE_TIMEOUT_S):
                    await link.wait_open()  # raises at once if the node's process has ended
                    await reply
        finally:
            del self._replies[number]
        welcome()

    async def _call_back(self) -> None:
        callbacks, self._callbacks = self._callbacks, []
        await self.arrived()
        for callback in callbacks:
            callback()

    async def _confirm(self, link: Link) -> None:
        """Ping over a link. The reply proves that the peer has read the link's earlier messages."""
        while link.connection is not None and link.connection.stats().transfers:  # a ping would overtake their chunks
            await self._caller.sleep(_POLL_S)
        with contextlib.suppress(Error):  # a lost link delivers nothing late
            await self._caller.ping(link.peer, link.channel, _FLUSH_TIMEOUT_S)
