"""System requests: the control plane's RPC between nodes, and from clients, on the `coordination` channel.

The control plane's loop dispatches them. So `fdn members`, `fdn info` and pings keep working while user code blocks the
user's loop.
"""

import asyncio
import collections
import contextvars
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import msgspec

from fdn.errors import (
    BadRequest,
    DeadlineExceeded,
    Denied,
    Error,
    NotFound,
    Overloaded,
    Unreachable,
    from_wire,
    to_wire,
)
from fdn.runtime.control.client_fence import ClientFence
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import cancel_all, settle, start_task
from fdn.transports.channel import Channel
from fdn.transports.errors import OversizedEnvelope
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("ControlRequests", "SystemRequestHandler", "decode_reply", "requester_var", "session_var")

SystemRequestHandler = Callable[[Any], Any | Awaitable[Any]]
requester_var: contextvars.ContextVar[bytes | str] = contextvars.ContextVar("asking", default="")
"""The requester that the current asynchronous handler serves: `Session.owner`, or empty for this node itself."""
session_var: contextvars.ContextVar[Session | None] = contextvars.ContextVar("fdn_session", default=None)
"""The connection on which the current asynchronous handler's request has arrived, or None for this node itself."""

_log = logging.getLogger(__name__)
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode
_REQUEST_BYTES_MAX = 2 * 1024 * 1024  # twice the Raft log's limit; decoding more would delay heartbeats
# The asynchronous handlers of one request at a time. So watches and other long polls use no capacity of writes.
_HANDLERS_RUNNING_MAX = 4096
_ALL_HANDLERS_MAX = 32_768
_LATE_REPLY_GRACE_S = 1.0


class ControlRequests:
    """Sends this node's system requests, and serves those of members and clients.

    Args:
        node: This node's id, for errors.
        send: Sends an envelope to a node on `coordination` or `gossip`. Returns False if there is no usable link.

    Attributes:
        clients: Drops the requests that their clients have given up.
        handlers: The handlers, by request name.
        find_handler: Looks up a handler that `handlers` lacks, given the name and whether the requester is a client.
        hooks: Callbacks by request name. Each gets the requester's id before the handler runs.
        authorise: Authorises a session's request and payload: returns a denial, or None. If unset, every request is
            allowed.
        authorise_reply: Authorises again before an asynchronous reply is sent, because the handler may have waited for
            long.
        guard: Returns the handler for a client that has named a store id, given that id, the request and its handler.
    """

    def __init__(
        self, node: str, loop: asyncio.AbstractEventLoop, first_id: int, send: Callable[[str, Envelope, Channel], bool]
    ) -> None:
        self._node = node
        self._loop = loop
        self._next_id = first_id
        self._send = send
        # By call id: the node that must reply, and the future of its encoded reply.
        self._pending: dict[int, tuple[str, asyncio.Future[Any]]] = {}
        self._retryable: set[int] = set()  # the ids of pending requests that fail when their link is lost
        self._tasks: set[asyncio.Task[None]] = set()
        # The number of `_tasks`: by request, by `Session.owner`, and by both. None stands for any.
        self._running: collections.Counter[tuple[bytes | str | None, str | None]] = collections.Counter()
        self.clients = ClientFence(self._on_call, loop)
        self.is_closed = False
        self.handlers: dict[str, SystemRequestHandler] = {}
        self.find_handler: Callable[[str, bool], SystemRequestHandler | None] = lambda name, is_client: None
        self.hooks: dict[str, Callable[[str], None]] = {}
        self.authorise: Callable[[Session, str, Any], Denied | None] | None = None
        self.authorise_reply: Callable[[Session, str, Any], Denied | None] = lambda session, request, payload: None
        self.guard: Callable[[str, str, SystemRequestHandler], SystemRequestHandler] | None = None

    async def request(
        self, node: str, target: str, payload: Any, timeout_s: float, channel: Channel = Channel.COORDINATION
    ) -> Any:
        """Send a request to a node, and return the decoded reply.

        Raises:
            Unreachable: There is no link to the node.
            DeadlineExceeded: No reply came in time, or the node is gone. The request may have run.
            Error: The node replied with this error.
        """
        return decode_reply(await self.request_encoded(node, target, msgspec.Raw(_encode(payload)), timeout_s, channel))

    async def request_retryable(self, node: str, target: str, payload: Any, timeout_s: float) -> Any:
        """Like `request`, but raise `Unreachable` when the link is lost, so that the caller can retry at once."""
        # `request` takes this same id, because nothing suspends before `request_encoded` has allocated it.
        call_id = self._peek_next_id()
        self._retryable.add(call_id)
        try:
            return await self.request(node, target, payload, timeout_s)
        finally:
            self._retryable.discard(call_id)

    def on_link_lost(self, node: str) -> None:
        """Fail the retryable requests to a member. The lost connection may have held them, or their replies."""
        _fail_as_lost(node, self._retryable_to(node))

    def on_dialled_by(self, node: str) -> None:
        """Fail the pending retryable requests to a member that has dialled again, after a grace period.

        Their replies may have been lost with the member's former connection.
        """
        if waiting := self._retryable_to(node):
            self._loop.call_later(_LATE_REPLY_GRACE_S, _fail_as_lost, node, waiting)

    def _retryable_to(self, node: str) -> list[asyncio.Future[Any]]:
        pending = (self._pending[call_id] for call_id in sorted(self._retryable & self._pending.keys()))
        return [future for peer, future in pending if peer == node]

    def _peek_next_id(self) -> int:
        return (self._next_id + 1) & 0xFFFF_FFFF_FFFF_FFFF

    async def request_encoded(
        self, node: str, target: str, body: msgspec.Raw, timeout_s: float, channel: Channel = Channel.COORDINATION
    ) -> msgspec.Raw:
        """Send a request to any member, this node included, and return the encoded reply. Raises as `request`."""
        call_id = self._next_id = self._peek_next_id()
        future: asyncio.Future[msgspec.Raw] = self._loop.create_future()
        try:
            if node == self._node:
                async with asyncio.timeout(timeout_s):
                    return await self._handle_as_peer(target, body)
            self._pending[call_id] = (node, future)
            # The positional fields are `kind`, `to`, `id`, `deadline_ms`, `meta` and `body`.
            if not self._send(node, Envelope(Kind.CALL, target, call_id, int(timeout_s * 1000), None, body), channel):
                raise Unreachable(f"there is no {channel} link to node {node}", hint="`fdn members` shows its state")
            async with asyncio.timeout(timeout_s):
                return await future
        except DeadlineExceeded:
            raise  # the node's own error reply, or the node is gone: keep the message
        except TimeoutError as error:
            raise DeadlineExceeded(f"node {node} did not answer {target} within {timeout_s:g} s") from error
        finally:
            self._pending.pop(call_id, None)

    def on_gone(self, node: str) -> None:
        """Fail the requests to a member that is dead or has left, after a grace period for its last replies."""
        waiting = [future for peer, future in self._pending.values() if peer == node]
        if waiting:
            self._loop.call_later(_LATE_REPLY_GRACE_S, _give_up, node, waiting)

    async def handle_locally(self, target: str, payload: Any) -> Any:
        """Run this node's own handler. The result is encoded and decoded, so that it equals a remote reply.

        Raises:
            NotFound: There is no such request.
        """
        # False means that the requester is not a client.
        handler = self.handlers.get(target) or self.find_handler(target, False)
        if handler is None:
            raise NotFound(f"there is no request {target!r}")
        result = handler(payload)
        return _decode(_encode(await result if inspect.isawaitable(result) else result))

    def on_envelope(self, session: Session, envelope: Envelope) -> bool:
        """Handle a CALL, REPLY, ERROR or CANCEL. Return False for any other kind."""
        if envelope.kind == Kind.CALL:
            self._on_call(session, envelope)
        elif envelope.kind in (Kind.REPLY, Kind.ERROR):
            self.on_reply(session.peer, envelope)
        elif envelope.kind == Kind.CANCEL:
            self.clients.on_cancel(session, envelope.id)
        else:
            return False
        return True

    def on_reply(self, sender: str, envelope: Envelope) -> None:
        """Handle a REPLY or an ERROR. It counts only if its request went to `sender`."""
        node, future = self._pending.get(envelope.id, ("", None))
        if future is not None and node == sender and not future.done():
            self._settle(future, envelope)

    async def close(self) -> None:
        """Cancel the running handlers, and fail this node's pending requests."""
        self.is_closed = True
        self.clients.close()
        for node, future in self._pending.values():
            if not future.done():
                future.set_exception(
                    Unreachable(f"this node stopped before node {node} had answered", maybe_carried_out=True)
                )
        await cancel_all(*self._tasks)

    async def _handle_as_peer(self, target: str, body: msgspec.Raw) -> msgspec.Raw:
        """Serve this node's own request, with the same bytes or error that a peer would get."""
        try:
            return msgspec.Raw(_encode(await self.handle_locally(target, _decode(body))))
        except Exception as error:
            raise from_wire(to_wire(error, node=self._node)) from error

    def _settle(self, future: asyncio.Future[Any], envelope: Envelope) -> None:
        if envelope.kind == Kind.REPLY:
            # The body is a view into the received frame; a copy does not keep that frame in memory.
            future.set_result(envelope.body.copy())
            return
        try:
            future.set_exception(from_wire(decode_reply(envelope.body)))
        except Error as error:
            future.set_exception(error)

    def _on_call(self, session: Session, envelope: Envelope) -> None:
        """Check a request's limits and permission, and run its handler. An awaitable result gets its own task."""
        if session.has_moved:
            return
        if session.is_client and not self.is_closed and self.clients.is_shut():
            if not self.clients.hold(session, envelope):
                self._fail(session, envelope.id, Overloaded("this node has just been stalled", hint="try again"))
            return
        handler = self.handlers.get(envelope.to) or self.find_handler(envelope.to, session.is_client)
        if handler is None:
            hint = "services are called on the data channel" if not envelope.to.startswith("fdn.") else ""
            message = f"this node does not answer {envelope.to[:200]!r} here"
            self._fail(session, envelope.id, NotFound(message, hint=hint, reason="unknown_request"))
            return
        if (
            len(self._tasks) >= _ALL_HANDLERS_MAX
            or self._running[None, envelope.to] >= _HANDLERS_RUNNING_MAX
            # One requester may use only half of the capacity, so that it cannot lock out the others.
            or self._running[session.owner, None] >= _ALL_HANDLERS_MAX // 2
            or self._running[session.owner, envelope.to] >= _HANDLERS_RUNNING_MAX // 2
        ):
            full = Overloaded(
                f"{len(self._tasks)} requests are being answered, too many of them for {envelope.to} or one caller",
                hint="try again",
            )
            self._fail(session, envelope.id, full)
            return
        if len(envelope.body) > _REQUEST_BYTES_MAX:
            size = BadRequest(
                f"a request of {len(envelope.body)} bytes",
                hint=f"expected at most {_REQUEST_BYTES_MAX}: send less at once",
            )
            self._fail(session, envelope.id, size)
            return
        try:
            payload = _decode(envelope.body)
        except (ValueError, RecursionError) as error:
            self._fail(session, envelope.id, BadRequest(f"the payload cannot be read: {error}"))
            return
        if self.authorise is not None and (denied := self.authorise(session, envelope.to, payload)):
            self._fail(session, envelope.id, denied)
            return
        if session.hello.store and self.guard is not None:
            handler = self.guard(session.hello.store, envelope.to, handler)
        if envelope.to in self.hooks:
            self.hooks[envelope.to](session.peer)
        try:
            result = handler(payload)
            if not inspect.isawaitable(result):
                session.reply(Envelope(Kind.REPLY, "", envelope.id, 0, None, msgspec.Raw(_encode(result))))
                return
        except Exception as error:
            self._fail(session, envelope.id, error)
            return
        task = start_task(self._reply_later(session, envelope, payload, result), self._loop)
        self._tasks.add(task)
        counted = (None, envelope.to), (session.owner, None), (session.owner, envelope.to)
        for key in counted:
            self._running[key] += 1
        if session.is_client:
            self.clients.on_started(session, envelope, task)

        def on_done(task: asyncio.Task[None]) -> None:
            if inspect.iscoroutine(result):
                result.close()  # a task that is cancelled before its first step never awaits it
            self._tasks.discard(task)
            self.clients.on_ended(session, envelope.id)
            for key in counted:
                self._running[key] -= 1
                if not self._running[key]:
                    del self._running[key]

        task.add_done_callback(on_done)

    async def _reply_later(self, session: Session, call: Envelope, payload: Any, result: Awaitable[Any]) -> None:
        """Await a handler's result, authorise the requester again, and send the reply or the error."""
        requester_var.set(session.owner)  # in this task's context alone
        session_var.set(session)
        value = None
        try:
            value = await result
            reply = msgspec.Raw(_encode(value))
            if denied := self.authorise_reply(session, call.to, payload):
                raise denied
            session.reply(Envelope(Kind.REPLY, "", call.id, 0, None, reply))
        except OversizedEnvelope as oversized:
            large = BadRequest(
                f"too much for one answer: {oversized.size} bytes of {oversized.limit}",
                hint="read less at once; any change that was asked for is made",
                reason="too_large",
            )
            if isinstance(value, dict):  # the integer fields still tell the caller what was done
                large.facts |= {name: field for name, field in value.items() if isinstance(field, int)}
            self._fail(session, call.id, large)
        except Exception as error:
            self._fail(session, call.id, error)

    def _fail(self, session: Session, call_id: int, error: Exception) -> None:
        if not isinstance(error, Error):
            _log.error("answering a request failed", exc_info=error, extra={"peer": session.peer})
        elif error.facts.get("stopping"):  # final for this node's own code, but the caller can ask another node
            error = Unreachable(error.message, hint="ask another node", **error.facts)
        session.reply(Envelope(Kind.ERROR, "", call_id, 0, None, msgspec.Raw(_encode(to_wire(error, node=self._node)))))


def decode_reply(body: msgspec.Raw) -> Any:
    """Decode the reply to a system request.

    Raises:
        Error: The reply is not valid MessagePack.
    """
    try:
        return _decode(body)
    except (ValueError, RecursionError) as error:
        raise Error(f"the answer cannot be read: {error}") from error


def _fail_as_lost(node: str, waiting: Iterable[asyncio.Future[Any]]) -> None:
    for future in waiting:
        settle(future, Unreachable(f"the connection to node {node} was lost", maybe_carried_out=True))


def _give_up(node: str, waiting: Iterable[asyncio.Future[Any]]) -> None:
    """Fail requests with `DeadlineExceeded`, because their node is gone. `_fail_as_lost` is for a lost connection."""
    for future in waiting:
        if not future.done():
            future.set_exception(
                DeadlineExceeded(
                    f"node {node} was lost before it answered",
                    hint="the request may have run: check the state before you retry",
                )
            )
