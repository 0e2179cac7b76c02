"""The client side of consensus on every node: it routes requests to the Raft leader, and retries them.

A request is sent again after a change of leader, a lost connection or a missing reply, until its deadline. An operation
that changes state carries a sequence number of this node's session. The state machine deduplicates by that number, so
an operation that reaches two leaders is applied once (Raft dissertation, section 6.3).

The session is opened with the first such operation, and renewed for as long as the node is not wedged (its user's loop
is blocked). Local reads, watches and catch-up requests need no leader, and go to any log replica: a node that stores
the Raft log.

An unfinished request is in exactly one of three places:

- `_backlog`: an operation without a sequence number, because the session is missing or its window is full. It has not
  been applied.
- `sent_directly`: a command whose first attempt the user's loop has sent itself. `_take_over` moves it to `_in_flight`.
- `_in_flight`: every other request. If its `sent_to` is empty, it is sent by the next `_check` at the latest. Otherwise
  it is sent again after `retry_after_s` without a reply.

Every reserved sequence number must reach `session.end`, or the window stops moving. `_on_done` does that for the
operations in `_in_flight`, whatever their outcome.

A request's `about` is its kind: `COPY` is a catch-up request, and `LINE` is a request about a wait queue.
"""

import asyncio
import collections
import functools
import logging
import math
import random
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

import msgspec

from fdn.consensus.machine import (
    HANDLE_BITS,
    CloseSession,
    Failure,
    FailureCode,
    OpenSession,
    Operation,
    SessionCommand,
    encode_command,
)
from fdn.coordination.requests.errors import stopped_in_flight_error
from fdn.coordination.requests.messages import OTHER_HISTORY, ConsensusReply, ConsensusRequest, ConsensusRequestKind
from fdn.coordination.requests.session import SessionRequests
from fdn.errors import BadRequest, Conflict, DeadlineExceeded, Error, NoQuorum, NotLeader, Overloaded, from_wire
from fdn.scopes.background import cancel
from fdn.system_requests.reason_codes import reason_of
from fdn.values.entropy import random_bits
from fdn.values.request_ids import request_id_counter

__all__ = ("LeaderRoutes", "OnReply", "Requester", "SentCommand", "error_of", "new_handle")

_log = logging.getLogger(__name__)
_CHECK_S: Final = 0.05  # the interval of the check of unanswered requests
_RETRY_S: Final = 1.0  # after this time without a reply, the request or its reply counts as lost
_WAIT_QUEUE_RETRY_S: Final = 12.0  # a wait queue request waits at the leader for 10 s at most
_RETRY_AFTER_LOSS_S: Final = 2.0  # after a lost connection, a long poll is sent once more after this time
# a reply that takes longer triggers `on_overdue`
_OVERDUE_S: Final = 0.2
_UNSENT_S: Final = 0.4  # in a huge cluster, the interval of the check while a request has no route, or is about to fail
_HUGE_CHECK_S_MAX: Final = 8.0
# stretches the intervals while the machine is short of CPU
_STARVED_FACTOR: Final = 8
_HINTS_MAX: Final = 3  # the leader hints that one request follows without a backoff
_ANY_REPLICA_KINDS: Final = frozenset(
    {ConsensusRequestKind.LOCAL_READ, ConsensusRequestKind.WATCH, ConsensusRequestKind.COPY}
)  # any log replica can serve these
# A watch is never retried for silence, because its deadline is near.
_RETRY_S_BY_KIND: Final = {ConsensusRequestKind.WATCH: math.inf, ConsensusRequestKind.LINE: _WAIT_QUEUE_RETRY_S}
_BOOTSTRAP_GRACE_S: Final = 120.0  # the time that an operator may need to start the first nodes of a cluster
_RENEWALS: Final = 3  # per session TTL
_RENEW_TIMEOUT_S: Final = 5.0
_CLOSE_TIMEOUT_S: Final = 0.25  # for closing the session when the node stops; otherwise it expires
_encode = msgspec.msgpack.Encoder().encode

OnReply = Callable[[ConsensusReply | Error], None]


class LeaderRoutes(Protocol):
    """The requester's view of the cluster, and its means of reaching other nodes."""

    def leader(self) -> str:
        """Return the leader that this node knows; empty if there is none."""

    def replica_for(self, request: ConsensusRequest) -> str:
        """Return a log replica for a request that needs no leader, preferably this node; "" if none is known."""

    def send_requests(self, node: str, requests: Sequence[ConsensusRequest]) -> bool:
        """Send requests to a node, which may be this node. Return False if there is no route to it now."""

    def no_quorum_reason(self) -> str:
        """Describe which voters are missing for a majority; empty if none is."""

    def bootstrap(self) -> None:
        """Bootstrap the Raft group if it does not exist yet. Called when a request finds no leader."""


class SentCommand(msgspec.Struct):
    """A command that the user's loop has sent to the leader; see `fdn.coordination.requests.direct_commands`."""

    question: ConsensusRequest
    operation: Operation
    session: SessionRequests
    sequence: int
    sent_to: str
    sent_at: float
    ends_at: float
    future: "asyncio.Future[ConsensusReply]"


class _PendingConsensusRequest:
    """A request that awaits its reply, and the state of its retries.

    Attributes:
        sent_to: The node that got the latest attempt; empty if the request must be sent again.
        attempts: The number of attempts that were sent.
    """

    __slots__ = ("attempts", "done", "ends_at", "is_direct", "request", "retry_after_s", "sent_at", "sent_to")

    def __init__(self, request: ConsensusRequest, ends_at: float, done: OnReply) -> None:
        self.request = request
        self.ends_at = ends_at
        self.done = done
        self.retry_after_s = _RETRY_S_BY_KIND.get(request.about, _RETRY_S)  # the time from an attempt to its retry
        self.sent_to = ""
        self.sent_at = 0.0
        self.attempts = 0
        self.is_direct = False  # whether its only attempt came from the user's loop

    def mark_unsent(self) -> None:
        """Mark the request as unsent, and cap its retry interval: its next receiver may drop it.

        That receiver may still consider this node dead.
        """
        self.sent_to, self.retry_after_s = "", min(self.retry_after_s, _RETRY_AFTER_LOSS_S)

    def next_check_at(self) -> float:
        """Return the time before which a long poll that waits at its receiver needs no check; else 0."""
        return min(self.ends_at - _RETRY_S, self.sent_at + self.retry_after_s) if self._is_long_polling() else 0.0

    @property
    def is_renewal_sent_once(self) -> bool:
        """Whether this is a renewal that silence does not repeat, as in a huge cluster."""
        return self.request.about is ConsensusRequestKind.RENEW and self.retry_after_s == math.inf

    def _is_long_polling(self) -> bool:
        # Only watches and wait queue requests have a longer retry interval.
        return bool(self.sent_to) and self.retry_after_s > _RETRY_S

    def backoff_factor(self) -> int:
        """Return a factor on the retry interval that doubles with each attempt. A long poll does not back off."""
        return 1 if self._is_long_polling() else min(_STARVED_FACTOR, 1 << max(0, self.attempts - 1))

    def is_about_to_fail(self, now: float) -> bool:
        """Return whether a caller is about to get a timeout error. A renewal has no caller."""
        return self.ends_at - now < _RETRY_S and self.request.about is not ConsensusRequestKind.RENEW

    def is_overdue(self, now: float) -> bool:
        """Return whether the reply is later than it would be in a healthy cluster."""
        if self._is_long_polling():
            return self.ends_at - now < _RETRY_S
        return self.attempts > 1 or now - self.sent_at > _OVERDUE_S


class Requester:
    """Sends one node's consensus requests, and retries them until a reply arrives or their deadline passes.

    It belongs to the control plane's loop.

    Args:
        name: This node's name, shown as the owner of its session.
        session_ttl_s: How long this node may be silent before its session ends.
        unanswered_max: The limit for requests in flight. Further requests are refused.
        is_responsive: Whether the user's loop is running. The session of a wedged node is not renewed.
        is_starved: Whether the machine is short of CPU. Replies are then late, and retries would add load.
        is_cluster_huge: Whether so many members may send requests at once that their retries would swamp the leader.
            Retries then back off, and `on_overdue` waits until a deadline is near.
        awaits_bootstrap: Whether this node has never known a Raft group. An early failure is then logged as no warning.

    Attributes:
        on_dispatched: Called after the `done` callbacks of one batch of replies.
        is_dispatching: True while a batch of replies is dispatched, so that a call of `on_dispatched` will follow.
        on_overdue: Called every 50 ms while a reply is overdue.
        session: This node's session, while it has one. Any thread may read this and the following attributes.
        addressee: The node that got the latest request for the leader; empty after a change of leader.
        request_ids: Yields request ids. They differ from those of a former process, whose replies may still arrive.
        sent_directly: The commands that the user's loop has sent, by id. The thread that pops a command must deliver
            its reply.
        done_for: Returns the `done` callback for the future of such a command.
    """

    def __init__(
        self,
        name: str,
        routes: LeaderRoutes,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        *,
        session_ttl_s: float,
        unanswered_max: int,
        is_responsive: Callable[[], bool],
        # `bool()` returns False
        is_starved: Callable[[], bool] = bool,
        is_cluster_huge: Callable[[], bool] = bool,
        awaits_bootstrap: Callable[[], bool] = bool,
    ) -> None:
        self._is_cluster_huge = is_cluster_huge
        self._is_starved = is_starved
        self._name = name
        self._routes = routes
        self._loop = loop
        self._ttl_s = session_ttl_s
        self._max = unanswered_max
        self._is_responsive = is_responsive
        self.request_ids = request_id_counter(rng)
        self.addressee = ""
        self.sent_directly: dict[int, SentCommand] = {}
        self.done_for: Callable[[asyncio.Future[ConsensusReply]], OnReply]
        self._in_flight: dict[int, _PendingConsensusRequest] = {}
        # The new requests of this pass of the loop. They are in `_in_flight` too.
        self._unsent: list[_PendingConsensusRequest] = []
        self._is_corked = False
        self.is_dispatching = False
        self._hint = ""  # the leader that the last non-leader has named
        self._timer: asyncio.TimerHandle | None = None
        self.session: SessionRequests | None = None
        self._is_opening = False
        # operations that wait for a session, or for space in its window
        self._backlog: collections.deque[tuple[Operation, float, OnReply]] = collections.deque()
        self._renewal: asyncio.TimerHandle | None = None
        self._closed = False
        self.on_dispatched: Callable[[], None] = lambda: None
        self.on_overdue: Callable[[], None] = lambda: None
        self._awaits_bootstrap = awaits_bootstrap
        self._started_at = loop.time()
        self._logged = ""  # the reason of the latest `NoQuorum`

    # -- requests

    def send_request(
        self, kind: ConsensusRequestKind, body: bytes, timeout_s: float, done: OnReply, max_age_s: float = 0.0
    ) -> None:
        """Send a request. `done` is called once with the reply or an error, and never within this call."""
        self._enqueue(kind, body, self._loop.time() + timeout_s, done, max_age_s)

    def _enqueue(
        self, kind: ConsensusRequestKind, body: bytes, ends_at: float, done: OnReply, max_age_s: float = 0.0
    ) -> "_PendingConsensusRequest":
        pending = _PendingConsensusRequest(
            ConsensusRequest(next(self.request_ids), kind, body, max_age_s), ends_at, done
        )
        if self._closed or len(self._in_flight) >= self._max:
            self._loop.call_soon(done, self._refusal())
            return pending
        if kind is ConsensusRequestKind.RENEW and self._is_cluster_huge():
            # The next renewal replaces a retry. A busy leader's reply counts for three renewal intervals.
            pending.ends_at += (_RENEWALS - 1) * (ends_at - self._loop.time())
            pending.retry_after_s = math.inf
        self._in_flight[pending.request.id] = pending
        if not self._unsent and not self._is_corked:
            self._loop.call_soon(self._send_unsent)
        self._unsent.append(pending)
        self._schedule_check(self._next_check_at(pending) if self._is_cluster_huge() else 0.0)
        return pending

    def _refusal(self) -> Error:
        if self._closed:
            return Error("this node is stopping", stopping=True)
        return Overloaded(f"{self._max} requests to consensus are unanswered", hint="ask again in a moment")

    def execute(self, operation: Operation, timeout_s: float, done: OnReply) -> None:
        """Execute an operation at most once, in the node's session. `done` is called as for `send_request`."""
        # The user's loop frees space in the window at any moment. Operations that wait for that space go first.
        self._drain_backlog()
        self._execute(operation, self._loop.time() + timeout_s, done, must_wait=bool(self._backlog))

    def _execute(self, operation: Operation, ends_at: float, done: OnReply, *, must_wait: bool = False) -> None:
        session = self.session
        sequence, acknowledged = (0, 0) if session is None or self._closed or must_wait else session.reserve(1)
        # A sequence number of 0 means that the session's window is full.
        if session is None or not sequence:
            self._take_over()  # a blocked user's loop must not keep the window full
            if len(self._backlog) >= self._max or self._closed:
                self._loop.call_soon(done, self._refusal())
                return
            self._backlog.append((operation, ends_at, done))
            self._open_session()
            self._schedule_check()
            return
        try:
            body = encode_command(SessionCommand(session.handle, sequence, acknowledged, operation))
        except (TypeError, ValueError, OverflowError) as error:
            session.end(sequence)
            hint = "use UTF-8 text for keys and names, and numbers within 64 bits"
            self._loop.call_soon(done, BadRequest(f"the operation cannot be encoded: {error}", hint=hint))
            return
        pending: _PendingConsensusRequest = self._enqueue(
            ConsensusRequestKind.COMMAND,
            body,
            ends_at,
            lambda it: self._on_done(pending, operation, session, sequence, done, it),
        )

    def _on_done(
        self,
        pending: _PendingConsensusRequest,
        operation: Operation,
        session: SessionRequests,
        sequence: int,
        done: OnReply,
        reply: ConsensusReply | Error,
    ) -> None:
        """Finish an operation. If its session had ended and it was certainly not applied, retry it in a new one."""
        session.end(sequence)
        pending.done = done  # ends a reference cycle, which only the garbage collector would free
        if isinstance(reply, ConsensusReply) and isinstance(reply.result, Failure):
            failure = reply.result
            if failure.code is FailureCode.NO_SESSION:
                self._on_session_gone(session)
                if pending.attempts == 1:  # it has reached one log at most, and was refused there
                    self._execute(operation, pending.ends_at, done)
                    return
            reply = error_of(failure)
        done(reply)
        self._drain_backlog()

    def cork(self) -> None:
        """Hold new requests back until `flush`, which saves a pass of the loop."""
        self._is_corked = True

    def flush(self) -> None:
        """Send the queued requests now, instead of at the end of this pass of the loop."""
        self._is_corked = False
        if self._unsent:
            self._send_unsent()

    # -- the commands of the user's loop

    def take_direct(self) -> list[SentCommand]:
        """Remove the commands from `sent_directly`, and return them. Any thread may call it."""
        return [it for id in list(self.sent_directly) if (it := self.sent_directly.pop(id, None)) is not None]

    def retry_direct(self) -> None:
        """Retry the commands whose replies would have come over a direct link that has ended."""
        self._take_over()
        self._send([pending for pending in self._in_flight.values() if pending.is_direct])

    def _take_over(self, commands: Iterable[SentCommand] | None = None) -> None:
        """Treat commands of the user's loop as if this loop had sent them; by default all of them."""
        for it in self.take_direct() if commands is None else commands:
            done = self.done_for(it.future)
            pending = self._in_flight[it.question.id] = _PendingConsensusRequest(it.question, it.ends_at, done)
            pending.done = functools.partial(self._on_done, pending, it.operation, it.session, it.sequence, done)
            pending.sent_to, pending.sent_at, pending.attempts, pending.is_direct = it.sent_to, it.sent_at, 1, True
            self._schedule_check()

    # -- replies

    def on_replies(self, replies: Iterable[ConsensusReply]) -> None:
        """Handle a batch of replies from a node."""
        self.is_dispatching = True
        try:
            self._dispatch(replies)
        finally:
            self.is_dispatching = False
            self.on_dispatched()

    def _dispatch(self, replies: Iterable[ConsensusReply]) -> None:
        for reply in replies:
            if self.sent_directly and (command := self.sent_directly.pop(reply.id, None)) is not None:
                self._take_over([command])
            pending = self._in_flight.get(reply.id)
            if pending is None:
                continue  # a duplicate reply, or a late one
            if reply.error is None:
                del self._in_flight[reply.id]
                pending.done(reply)
                continue
            error = from_wire(reply.error)
            if isinstance(error, NotLeader):
                # A hint that names the refusing node itself is useless.
                self._hint = error.leader if error.leader != pending.sent_to else ""
            if error.transient or error.facts.get("maybe_carried_out"):  # earlier attempts may have been applied
                pending.sent_to = ""  # retry soon; the sequence number makes that safe for a write
                self._schedule_check()
                if self._hint and isinstance(error, NotLeader) and pending.attempts <= _HINTS_MAX:
                    self._send([pending])  # at once; `_HINTS_MAX` ends a loop of two nodes that name each other
                continue
            del self._in_flight[reply.id]
            pending.done(error)

    def on_leader(self) -> None:
        """Resend requests after the leader, or the route to it, has changed."""
        leader = self._routes.leader()
        self._hint = ""
        if leader != self.addressee:
            self.addressee = ""
            self._take_over()
        if leader:
            self._logged = ""
            moved = [it for it in self._in_flight.values() if it.sent_to != leader]
            # Only a session's newest renewal moves. The older ones would triple a new leader's first burst.
            newest = {it.request.body: it for it in moved if it.is_renewal_sent_once}
            moved = [it for it in moved if not it.is_renewal_sent_once or newest[it.request.body] is it]
            # A request that any replica can serve stays where it waits.
            self._send([it for it in moved if not it.sent_to or it.request.about not in _ANY_REPLICA_KINDS])

    def on_lost(self, node: str) -> None:
        """Retry the requests that were in flight on a lost connection to a node."""
        if node == self.addressee:
            self.addressee = ""
            self._take_over()
        self.retry_sent_to(node)

    def retry_sent_to(self, node: str) -> None:
        """Retry the requests that were sent to a node. A lost watch would otherwise wait for its deadline."""
        for pending in self._in_flight.values():
            if pending.sent_to == node:
                pending.mark_unsent()
                self._schedule_check()

    def end_watches(self, replica: str = "") -> None:
        """Make watches read again, because their revisions are invalid: those waiting at `replica`, or else all."""
        watches = [it for it in self._in_flight.values() if it.request.about is ConsensusRequestKind.WATCH]
        self.on_replies([ConsensusReply(it.request.id, OTHER_HISTORY) for it in watches if replica in ("", it.sent_to)])

    async def close(self) -> None:
        """End the session, if that is possible at once, and fail the waiting requests. Idempotent."""
        if self._closed:
            return
        session, self.session = self.session, None
        if session is not None and self._routes.leader():
            ended = asyncio.Event()
            body = encode_command(CloseSession(session.handle))
            self.send_request(ConsensusRequestKind.COMMAND, body, _CLOSE_TIMEOUT_S, lambda reply: ended.set())
            await ended.wait()
        self._closed = True
        self._take_over()
        cancel(self._timer, self._renewal)
        for done in [*(pending.done for pending in self._in_flight.values()), *(done for _, _, done in self._backlog)]:
            done(stopped_in_flight_error())
        self._in_flight.clear()
        self._backlog.clear()

    # -- sending

    def _send_unsent(self) -> None:
        unsent, self._unsent = self._unsent, []
        self._send([pending for pending in unsent if pending.request.id in self._in_flight])

    def _send(self, pending: Sequence[_PendingConsensusRequest]) -> None:
        for_replicas = [one for one in pending if one.request.about in _ANY_REPLICA_KINDS]
        if for_replicas:
            by_replica: dict[str, list[_PendingConsensusRequest]] = {}
            for one in for_replicas:
                by_replica.setdefault(self._routes.replica_for(one.request), []).append(one)
            for replica, batch in by_replica.items():
                self._send_to(replica, batch)
            pending = [one for one in pending if one.request.about not in _ANY_REPLICA_KINDS]
        if pending:
            self.addressee = self._hint or self._routes.leader()
            self._send_to(self.addressee, pending)

    def _send_to(self, node: str, pending: Sequence[_PendingConsensusRequest]) -> None:
        if not node:
            self._routes.bootstrap()
            return
        now = self._loop.time()
        for one in pending:  # before the send, because a request to this node may get its reply at once
            # A retry after silence restores the full interval, which `mark_unsent` may have capped.
            if one.sent_to and not one.is_renewal_sent_once:
                one.retry_after_s = _RETRY_S_BY_KIND.get(one.request.about, _RETRY_S)
            one.sent_to, one.sent_at, one.is_direct = node, now, False
            one.attempts += 1
        if not self._routes.send_requests(node, [one.request for one in pending]):
            for one in pending:
                one.mark_unsent()
                one.attempts -= 1
            self._schedule_check()

    def _slowness(self) -> int:
        """Return the factor that stretches the check and retry intervals while the machine is short of CPU."""
        return _STARVED_FACTOR if self._is_starved() else 1

    def _schedule_check(self, due: float = 0.0) -> None:
        due = max(due, self._loop.time() + _CHECK_S * self._slowness())
        if self._closed or (self._timer is not None and self._timer.when() <= due):
            return
        cancel(self._timer)
        self._timer = self._loop.call_at(due, self._check)

    def _check(self) -> None:
        """Fail the requests whose deadline has passed, and resend those that seem lost."""
        self._timer = None
        now = self._loop.time()
        for pending in [pending for pending in self._in_flight.values() if pending.ends_at <= now]:
            if self._in_flight.pop(pending.request.id, None) is not None:
                pending.done(
                    self.timeout_error(pending.attempts > 0 and pending.request.about is ConsensusRequestKind.COMMAND)
                )
        # An element is the operation, its deadline and its callback. It was never sent, so it cannot be applied.
        for held in [held for held in self._backlog if held[1] <= now]:
            self._backlog.remove(held)
            held[2](self.timeout_error(False))
        self._drain_backlog()  # the user's loop may have freed space in the session's window
        slowness, is_huge = self._slowness(), self._is_cluster_huge()

        def is_retry_due(pending: _PendingConsensusRequest) -> bool:
            factor = max(slowness, pending.backoff_factor()) if is_huge else slowness
            return not pending.sent_to or now - pending.sent_at > pending.retry_after_s * factor

        self._send(list(filter(is_retry_due, self._in_flight.values())))
        overdue = (it for it in self._in_flight.values() if it.is_overdue(now))
        if slowness == 1 and any(not is_huge or it.is_about_to_fail(now) for it in overdue):
            self.on_overdue()
        if is_huge and (self._in_flight or self._backlog):
            checks = map(self._next_check_at, self._in_flight.values())
            # The user's loop frees space in the session's window without waking this loop.
            latest = now + (_UNSENT_S if self._backlog and self.session is not None else _HUGE_CHECK_S_MAX)
            self._schedule_check(min([*checks, *(held[1] for held in self._backlog), latest]))
        elif self._backlog:
            self._schedule_check()
        elif self._in_flight:
            self._schedule_check(min(it.next_check_at() for it in self._in_flight.values()))

    def _next_check_at(self, pending: _PendingConsensusRequest) -> float:
        """Return when a request in a huge cluster next needs `_check`: for its retry, or shortly before its deadline.

        A thousand waiting members would keep the processors busy with periodic checks alone.
        """
        now, slowness = self._loop.time(), self._slowness()
        retry_at = now + _UNSENT_S * slowness
        if pending.sent_to:
            retry_at = pending.sent_at + pending.retry_after_s * max(slowness, pending.backoff_factor())
        last_second_at = pending.ends_at - _RETRY_S
        return min(retry_at, last_second_at if now < last_second_at else min(pending.ends_at, now + _UNSENT_S))

    def timeout_error(self, maybe_applied: bool) -> Error:
        """Return the error for a request that has timed out, and log a missing majority once per reason.

        Args:
            maybe_applied: Whether the request may still be applied.
        """
        reason = self._routes.no_quorum_reason()
        hint = "it may yet be carried out" if maybe_applied else "nothing was done"
        if reason:
            is_early = self._awaits_bootstrap() and self._loop.time() < self._started_at + _BOOTSTRAP_GRACE_S
            message = f"{'wait' if is_early else 'fail'}: {reason}"
            if message != self._logged:
                self._logged = message
                _log.log(logging.INFO if is_early else logging.WARNING, "requests to consensus %s", message)
            error: Error = NoQuorum(f"no majority answers: {reason}", hint=hint, maybe_carried_out=maybe_applied)
        else:
            error = DeadlineExceeded("consensus did not answer in time", hint=hint, maybe_carried_out=maybe_applied)
        error.retryable = error.retryable and not maybe_applied
        return error

    # -- the session

    def _open_session(self) -> None:
        if self.session is not None or self._is_opening or self._closed:
            return
        self._is_opening = True

        def opened(reply: ConsensusReply | Error) -> None:
            self._is_opening = False
            # The result is the session's handle. A refusal fails the waiting operations, and an error is retried.
            if isinstance(reply, Error) or not isinstance(reply.result, int):
                if self._backlog and not isinstance(reply, Error):
                    error = error_of(reply.result) if isinstance(reply.result, Failure) else Error("no session")
                    held, self._backlog = self._backlog, collections.deque()
                    for _, _, done in held:
                        done(error)
                elif self._backlog:
                    self._open_session()  # `_check` fails the operations whose deadline has passed
                return
            self.session = SessionRequests(reply.result)
            self._renew_later()
            self._drain_backlog()

        opening = OpenSession(self._name, self._ttl_s, handle=new_handle())
        self.send_request(ConsensusRequestKind.COMMAND, encode_command(opening), self._ttl_s, opened)

    def _drain_backlog(self) -> None:
        while self._backlog and self.session is not None and not self.session.full:
            self._execute(*self._backlog.popleft())

    def _renew_later(self) -> None:
        self._renewal = self._loop.call_later(self._ttl_s / _RENEWALS, self._renew)

    def _renew(self) -> None:
        session = self.session
        if session is None or self._closed:
            return
        self._renew_later()
        if not self._is_responsive():
            return

        def renewed(reply: ConsensusReply | Error) -> None:
            # the leader replies 0 if the session has ended
            if isinstance(reply, ConsensusReply) and reply.result == 0:
                self._on_session_gone(session)

        self.send_request(
            ConsensusRequestKind.RENEW, _encode(session.handle), min(self._ttl_s / _RENEWALS, _RENEW_TIMEOUT_S), renewed
        )

    def _on_session_gone(self, session: SessionRequests) -> None:
        if self.session is session:
            _log.warning("the session of this node has ended: it was not renewed for %g s", self._ttl_s)
            self.session = None
            cancel(self._renewal)


def new_handle() -> int:
    """Return an unguessable handle for a new session."""
    # the top bit is set, and the other bits are random
    return 1 << HANDLE_BITS - 1 | random_bits(HANDLE_BITS - 1)


def error_of(failure: Failure) -> Error:
    """Return the error that the caller gets for a failure of the state machine."""
    match failure.code:
        case FailureCode.NO_SESSION:
            return Conflict(
                f"the session of this node has ended: {failure.message}",
                hint="the last request may have been applied; read the state before you retry",
                maybe_carried_out=True,
            )
        case FailureCode.TOO_MUCH | FailureCode.MALFORMED:
            error = BadRequest(failure.message)
            if reason_of(error) == "store_full":
                error.hint = "the key-value store is full: delete keys, and keep large data in a blob or a stream"
            return error
        case FailureCode.FENCED | FailureCode.CONFLICT:
            return Conflict(failure.message, reason=failure.code.value)
        case FailureCode.ANSWERED:
            return DeadlineExceeded(failure.message, maybe_carried_out=True)
    return Error(failure.message)
