"""The casts that come back to this node, because an instance has refused their arguments.

The node sends each to an instance that has not refused it. If there is none, the cast has failed, and the next `flush`
of its sender shows that. A cast carries the list of its refusers, so the sender keeps no copy and no state for it.

A refused cast with a key goes to that key's next instance. Accepted casts of the key may overtake it.
A cast moves on only from an instance that has the permission `call` for its target.
"""

import asyncio
import collections
import contextlib
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from fdn.errors import BadRequest, Error, NotFound
from fdn.messages.drop_log import EXPIRED
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.data_plane import Origin
from fdn.runtime.data.send_options import NO_OPTIONS, key_of, options_from_wire
from fdn.scopes.background import TaskSet, cancel_all
from fdn.scopes.context import one_way_scope, scope_var
from fdn.transports.channel import Channel
from fdn.transports.parcel import Body
from fdn.transports.wire.envelope import Envelope, MetaKey
from fdn.values.unfit_arguments import NO_INSTANCE, REASON, REFUSED_BY, refusers_of

if TYPE_CHECKING:
    from fdn.calls.caller import Caller

__all__ = ("ReturnedCasts",)

_log = logging.getLogger(__name__)
_CAST_BYTES: Final = 512  # the memory of a waiting cast, beside its body
_BACKLOG_BYTES: Final = 1 << 20  # above this, the senders of a target wait
_WAITING_BYTES_MAX: Final = 256 << 20  # above this, a returned cast fails
_PINS_MAX: Final = 4096
_POLL_S: Final = 0.005
_LOG_INTERVAL_S: Final = 10.0


class ReturnedCasts:
    """The returned casts of one node. All methods run on the data plane's loop.

    Attributes:
        resent: The number of casts that were sent again.
        unflushed: The number of this node's own casts that have failed since the last flush.
        waiting_bytes: By target, the size of the casts that wait to be sent again.
        may_cast: Returns whether a peer may cast to a target. A return by any other peer could be a forged cast.
        notify_clients: Reports a failed cast to the clients that have sent it, and returns whether there is one.
        from_client: Handles a cast that a serving client has returned to this node.
    """

    def __init__(self, caller: "Caller", links: DataLinks, loop: asyncio.AbstractEventLoop) -> None:
        self.resent = 0
        self.unflushed = 0
        self.waiting_bytes: collections.Counter[str] = collections.Counter()
        self.may_cast: Callable[[str, str], bool] = lambda peer, target: True
        self.notify_clients: Callable[[str, Body, Error], bool] = lambda target, body, error: False
        self.from_client: Callable[[Origin, Envelope], None] = lambda session, returned: None
        self._caller = caller
        self._links = links
        self._now = loop.time
        self._pins: dict[tuple[str, str], None] = {}
        # By target: each cast, its pinned node or client or "", and the time of its return.
        self._waiting: dict[str, collections.deque[tuple[Envelope, str, float]]] = {}
        self._tasks = TaskSet("fdn-returned-casts")
        self._logs_at = 0.0

    def pin(self, target: str, node: str) -> None:
        """Note a cast to `target@node`. A cast does not show that it is pinned, so none of these may move."""
        self._pins[target, node] = None
        if len(self._pins) > _PINS_MAX:
            del self._pins[next(iter(self._pins))]

    def on_reply(self, origin: Origin, returned: Envelope) -> None:
        """Handle a cast that a client, a member or this node has returned."""
        if origin.is_client:
            self.from_client(origin, returned)
            return
        target, node = returned.to, origin.peer
        is_full = self.waiting_bytes.total() > _WAITING_BYTES_MAX
        if is_full or not refusers_of(returned.meta) or target.startswith("fdn.") or not self.may_cast(node, target):
            self._fail(returned)
            return
        pinned = node if (target, node) in self._pins else ""
        if (meta := returned.meta or {}).get(MetaKey.PINNED):
            if not self._has_moved(target, pinned := str(meta.get(MetaKey.INSTANCE) or node), node):
                self._fail(returned, pinned)
                return
            returned.meta = {**meta, REFUSED_BY: ()}
        returned.body = returned.body.copy()
        if target not in self._waiting:
            self._waiting[target] = collections.deque()
            self._tasks.spawn(self._send_all(target))
        self._waiting[target].append((returned, pinned, self._now()))
        self.waiting_bytes[target] += len(returned.body) + _CAST_BYTES

    def _has_moved(self, target: str, instance: str, node: str) -> bool:
        try:
            return node not in self._caller.route(f"{target}@{instance}", None).nodes
        except Error:
            return False

    def pass_back(self, node: str, returned: Envelope) -> None:
        """Return a serving client's refused cast to the node that has sent it."""
        if node == self._caller.loopback.peer:
            self._caller.loopback.reply(returned)
        else:
            with contextlib.suppress(Error):  # that node has gone, and the client has logged the refusal
                self._links.link(node, Channel.DATA).send_exempt(returned)

    def is_backlogged(self, target: str) -> bool:
        """Return whether new casts to a target must wait. An instance that refuses them all would never slow them."""
        return self.waiting_bytes[target] > _BACKLOG_BYTES

    async def wait_capacity(self, target: str) -> None:
        """Wait while a target `is_backlogged`. The time limit of each waiting cast bounds this wait."""
        while self.is_backlogged(target):
            await self._caller.sleep(_POLL_S)

    async def drain(self) -> None:
        while self._tasks:
            await asyncio.wait(self._tasks)

    async def close(self) -> None:
        """Drop the waiting casts."""
        for target, waiting in self._waiting.items():
            self._caller.recorder.drops.report("cast", target, "the node has stopped", len(waiting))
        await cancel_all(*self._tasks)

    async def _send_all(self, target: str) -> None:
        waiting = self._waiting[target]
        try:
            while waiting:
                await self._send(*waiting[0])
                self.waiting_bytes[target] -= len(waiting.popleft()[0].body) + _CAST_BYTES
        finally:
            del self._waiting[target], self.waiting_bytes[target]

    async def _send(self, returned: Envelope, pinned: str, returned_at: float) -> None:
        if returned.deadline_ms and self._now() >= returned_at + returned.deadline_ms / 1000:
            self._caller.recorder.drops.report("cast", returned.to, EXPIRED)
            return
        target = f"{returned.to}@{pinned}" if pinned else returned.to
        options = options_from_wire(returned.meta) or NO_OPTIONS.avoiding(*refusers_of(returned.meta))
        scope_var.set(one_way_scope(returned.meta, returned.deadline_ms, returned_at))
        try:
            await self._caller.send_cast(target, returned.body, options.without_match() if pinned else options)
        except Error:
            self._fail(returned, pinned)
            return
        self.resent += 1
        if not pinned and key_of(returned.meta) is not None and self._now() >= self._logs_at:
            self._logs_at = self._now() + _LOG_INTERVAL_S
            _log.warning(
                "casts to %s have left the instance of their key, so later casts may overtake them: %.400s",
                returned.to,
                (returned.meta or {}).get(REASON),
                extra={"target": returned.to, "refused_by": (returned.meta or {})[REFUSED_BY]},
            )

    def _fail(self, returned: Envelope, pinned: str = "") -> None:
        reason = str((returned.meta or {})[REASON])
        target = f"{returned.to}@{pinned}" if pinned else returned.to
        error: Error = BadRequest(f"no instance has taken a cast to {target[:200]}: {reason[:400]}")
        if reason.startswith(NO_INSTANCE) and not pinned:
            error = NotFound(error.message, hint="`fdn service ls` shows what is offered")
        self._caller.recorder.drops.report("cast", returned.to, error)
        if not self.notify_clients(returned.to, returned.body, error):
            self.unflushed += 1
