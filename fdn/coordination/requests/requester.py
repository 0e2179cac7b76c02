"""The client side of consensus on every node: it routes requests to the Raft leader, and retries them.

A request is sent again after a change of leader, a lost connection or a missing reply, until its deadline. An operation
that changes state carries a sequence number of this node's session. The state machine deduplicates by that number, so
an operation that reaches two leaders is applied once (Raft dissertation, section 6.3).

The session is opened with the first such operation, and renewed for as long as the node is not wedged. Local reads,
watches and catch-up requests need no leader, and go to any log replica: a node that stores the Raft log.
"""

import asyncio
import collections
import functools
import logging
import math
import random
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

import msgspec

from fdn.consensus.machine import (
    HANDLE_BITS,
    CloseSession,
    Do,
    Failure,
    FailureCode,
    OpenSession,
    Operation,
    encode_command,
)
from fdn.coordination.requests.errors import stopped_meanwhile
from fdn.coordination.requests.messages import OTHER_HISTORY, Answer, Question, QuestionKind
from fdn.coordination.requests.session import SessionRequests
from fdn.errors import BadRequest, Conflict, DeadlineExceeded, Error, NoQuorum, NotLeader, Overloaded, from_wire
from fdn.reasons import reason_of
from fdn.values.entropy import random_bits
from fdn.values.numbering import process_numbers

__all__ = ("Done", "LeaderRoutes", "Requester", "SentCommand", "error_of", "new_handle")

_log = logging.getLogger("fdn.coordination.asker")
_LOOK_S: Final = 0.05  # the interval of the check of unanswered requests
_ASK_AGAIN_S: Final = 1.0  # after this time without a reply, the request or its reply counts as lost
_LINE_AGAIN_S: Final = 12.0  # a wait queue request waits at the leader for 10 s at most
_AFTER_LOSS_S: Final = 2.0  # after a lost connection, a long poll is sent once more after this time
_OVERDUE_S: Final = 0.2
_STARVED_FACTOR: Final = 8
_HINTS_MAX: Final = 3  # the leader hints that one request follows without a backoff
_ASKED_ANYBODY: Final = frozenset(
    {QuestionKind.LOCAL_READ, QuestionKind.WATCH, QuestionKind.COPY}
)  # any log replica can serve these
_PATIENCE_S: Final = {QuestionKind.WATCH: math.inf, QuestionKind.LINE: _LINE_AGAIN_S}  # a watch has a near deadline
_FOUNDING_S: Final = 120.0  # the time that an operator may need to start the first nodes of a cluster
_RENEWALS: Final = 3  # per session TTL
_RENEW_TIMEOUT_S: Final = 5.0
_GOODBYE_S: Final = 0.25  # for closing the session when the node stops; otherwise it expires
_encode = msgspec.msgpack.Encoder().encode

Done = Callable[[Answer | Error], None]


class LeaderRoutes(Protocol):
    """The requester's view of the cluster, and its means of reaching other nodes."""

    def leader(self) -> str:
        """Return the leader that this node knows; empty if there is none."""

    def holder(self, question: Question) -> str:
        """Return a log replica for a request that needs no leader, preferably this node; "" if none is known."""

    def ask(self, node: str, questions: Sequence[Question]) -> bool:
        """Send requests to a node, which may be this node. Return False if there is no route to it now."""

    def why_not(self) -> str:
        """Describe which voters are missing for a majority; empty if none is."""

    def begin(self) -> None:
        """Bootstrap the Raft group if it does not exist yet. Called when a request finds no leader."""


class SentCommand(msgspec.Struct):
    """A command that the user's loop has sent to the leader; see `fdn.coordination.requests.direct`."""

    question: Question
    operation: Operation
    session: SessionRequests
    sequence: int
    sent_to: str
    sent_at: float
    ends_at: float
    future: "asyncio.Future[Answer]"


class _Asked:
    """A request that awaits its reply, and the state of its retries.

    Attributes:
        sent_to: The node that got the latest attempt; empty if the request must be sent again.
        times: The number of attempts that were sent.
    """

    __slots__ = ("done", "ends_at", "is_direct", "patience_s", "question", "sent_at", "sent_to", "times")

    def __init__(self, question: Question, ends_at: float, done: Done) -> None:
        self.question = question
        self.ends_at = ends_at
        self.done = done
        self.patience_s = _PATIENCE_S.get(question.about, _ASK_AGAIN_S)  # the time from an attempt to its retry
        self.sent_to = ""
        self.sent_at = 0.0
        self.times = 0
        self.is_direct = False  # whether its only attempt came from the user's loop

    def lose(self) -> None:
        """Mark the request as unsent, and cap its retry interval: its next receiver may drop it.

        That receiver may still consider this node dead.
        """
        self.sent_to, self.patience_s = "", min(self.patience_s, _AFTER_LOSS_S)

    def rests_until(self) -> float:
        """Return the time before which a long poll that waits at its receiver needs no check; else 0."""
        return min(self.ends_at - _ASK_AGAIN_S, self.sent_at + self.patience_s) if self._is_waiting() else 0.0

    def _is_waiting(self) -> bool:
        return bool(self.sent_to) and self.patience_s > _ASK_AGAIN_S

    def is_overdue(self, now: float) -> bool:
        """Return whether the reply is later than it would be in a healthy cluster."""
        if self._is_waiting():
            return self.ends_at - now < _ASK_AGAIN_S
        return self.times > 1 or now - self.sent_at > _OVERDUE_S


class Requester:
    """Sends one node's consensus requests, and retries them until a reply arrives or their deadline passes.

    It belongs to the control plane's loop.

    Args:
        name: This node's name, shown as the owner of its session.
        session_ttl_s: How long this node may be silent before its session ends.
        unanswered_max: The limit for requests in flight. Further requests are refused.
        is_well: Whether the user's loop is running. The session of a wedged node is not renewed.
        is_starved: Whether the machine is short of CPU. Replies are then late, and retries would add load.
        is_unfounded: Whether this node has never known a Raft group. An early failure is then logged as no warning.

    Attributes:
        on_told: Called after the `done` callbacks of one batch of replies.
        is_telling: True while a batch of replies is dispatched, so that a call of `on_told` will follow.
        on_overdue: Called every 50 ms while a reply is overdue.
        session: This node's session, while it has one. Any thread may read this and the following attributes.
        addressee: The node that got the latest request for the leader; empty after a change of leader.
        numbers: Yields request ids. They differ from those of a former process, whose replies may still arrive.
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
        is_well: Callable[[], bool],
        is_starved: Callable[[], bool] = bool,
        is_unfounded: Callable[[], bool] = bool,
    ) -> None:
        self._is_starved = is_starved
        self._name = name
        self._routes = routes
        self._loop = loop
        self._ttl_s = session_ttl_s
        self._max = unanswered_max
        self._is_well = is_well
        self.numbers = process_numbers(rng)
        self.addressee = ""
        self.sent_directly: dict[int, SentCommand] = {}
        self.done_for: Callable[[asyncio.Future[Answer]], Done]
        self._asked: dict[int, _Asked] = {}
        self._fresh: list[_Asked] = []
        self._is_corked = False
        self.is_telling = False
        self._hint = ""  # the leader that the last non-leader has named
        self._timer: asyncio.TimerHandle | None = None
        self.session: SessionRequests | None = None
        self._is_opening = False
        # operations that wait for a session, or for space in its window
        self._held: collections.deque[tuple[Operation, float, Done]] = collections.deque()
        self._renewal: asyncio.TimerHandle | None = None
        self._closed = False
        self.on_told: Callable[[], None] = lambda: None
        self.on_overdue: Callable[[], None] = lambda: None
        self._is_unfounded = is_unfounded
        self._started_at = loop.time()
        self._logged = ""  # the reason of the latest `NoQuorum`

    # -- requests

    def ask(self, about: QuestionKind, body: bytes, timeout_s: float, done: Done, max_age_s: float = 0.0) -> None:
        """Send a request. `done` is called once with the reply or an error, and never within this call."""
        self._ask(about, body, self._loop.time() + timeout_s, done, max_age_s)

    def _ask(self, about: QuestionKind, body: bytes, ends_at: float, done: Done, max_age_s: float = 0.0) -> "_Asked":
        asked = _Asked(Question(next(self.numbers), about, body, max_age_s), ends_at, done)
        if self._closed or len(self._asked) >= self._max:
            self._loop.call_soon(done, self._refusal())
            return asked
        self._asked[asked.question.id] = asked
        if not self._fresh and not self._is_corked:
            self._loop.call_soon(self._send_fresh)
        self._fresh.append(asked)
        self._look_later()
        return asked

    def _refusal(self) -> Error:
        if self._closed:
            return Error("this node is stopping", stopping=True)
        return Overloaded(f"{self._max} requests to consensus are unanswered", hint="ask again in a moment")

    def do(self, operation: Operation, timeout_s: float, done: Done) -> None:
        """Execute an operation at most once, in the node's session. `done` is called as for `ask`."""
        self._do(operation, self._loop.time() + timeout_s, done)

    def _do(self, operation: Operation, ends_at: float, done: Done) -> None:
        session = self.session
        sequence, acknowledged = (0, 0) if session is None or self._closed else session.reserve(1)
        if session is None or not sequence:
            self._take_over()  # a blocked user's loop must not keep the window full
            if len(self._held) >= self._max or self._closed:
                self._loop.call_soon(done, self._refusal())
                return
            self._held.append((operation, ends_at, done))
            self._open_session()
            self._look_later()
            return
        try:
            body = encode_command(Do(session.handle, sequence, acknowledged, operation))
        except (TypeError, ValueError, OverflowError) as error:
            session.end(sequence)
            hint = "use UTF-8 text for keys and names, and numbers within 64 bits"
            self._loop.call_soon(done, BadRequest(f"the operation cannot be encoded: {error}", hint=hint))
            return
        asked: _Asked = self._ask(
            QuestionKind.COMMAND, body, ends_at, lambda it: self._on_done(asked, operation, session, sequence, done, it)
        )

    def _on_done(
        self,
        asked: _Asked,
        operation: Operation,
        session: SessionRequests,
        sequence: int,
        done: Done,
        answer: Answer | Error,
    ) -> None:
        """Finish an operation. If its session had ended and it was certainly not applied, retry it in a new one."""
        session.end(sequence)
        asked.done = done  # ends a reference cycle, which only the garbage collector would free
        if isinstance(answer, Answer) and isinstance(answer.result, Failure):
            failure = answer.result
            if failure.code is FailureCode.NO_SESSION:
                self._on_session_gone(session)
                if asked.times == 1:  # it has reached one log at most, and was refused there
                    self._do(operation, asked.ends_at, done)
                    return
            answer = error_of(failure)
        done(answer)
        self._release_held()

    def cork(self) -> None:
        """Hold new requests back until `flush`, which saves a pass of the loop."""
        self._is_corked = True

    def flush(self) -> None:
        """Send the queued requests now, instead of at the end of this pass of the loop."""
        self._is_corked = False
        if self._fresh:
            self._send_fresh()

    # -- the commands of the user's loop

    def take_direct(self) -> list[SentCommand]:
        """Remove the commands from `sent_directly`, and return them. Any thread may call it."""
        return [it for id in list(self.sent_directly) if (it := self.sent_directly.pop(id, None)) is not None]

    def repeat_direct(self) -> None:
        """Retry the commands whose replies would have come over a direct link that has ended."""
        self._take_over()
        self._send([asked for asked in self._asked.values() if asked.is_direct])

    def _take_over(self, commands: Iterable[SentCommand] | None = None) -> None:
        """Treat commands of the user's loop as if this loop had sent them; by default all of them."""
        for it in self.take_direct() if commands is None else commands:
            done = self.done_for(it.future)
            asked = self._asked[it.question.id] = _Asked(it.question, it.ends_at, done)
            asked.done = functools.partial(self._on_done, asked, it.operation, it.session, it.sequence, done)
            asked.sent_to, asked.sent_at, asked.times, asked.is_direct = it.sent_to, it.sent_at, 1, True
            self._look_later()

    # -- replies

    def on_answers(self, answers: Iterable[Answer]) -> None:
        """Handle a batch of replies from a node."""
        self.is_telling = True
        try:
            self._take(answers)
        finally:
            self.is_telling = False
            self.on_told()

    def _take(self, answers: Iterable[Answer]) -> None:
        for answer in answers:
            if self.sent_directly and (command := self.sent_directly.pop(answer.id, None)) is not None:
                self._take_over([command])
            asked = self._asked.get(answer.id)
            if asked is None:
                continue  # a duplicate reply, or a late one
            if answer.error is None:
                del self._asked[answer.id]
                asked.done(answer)
                continue
            error = from_wire(answer.error)
            if isinstance(error, Conflict) and reason_of(error) == "transferring":  # from an older leader
                error = NotLeader(error.message, leader="")
            if isinstance(error, NotLeader):
                self._hint = error.leader if error.leader != asked.sent_to else ""
            if error.transient or error.facts.get("maybe_carried_out"):  # earlier attempts may have been applied
                asked.sent_to = ""  # retry soon; the sequence number makes that safe for a write
                self._look_later()
                if self._hint and isinstance(error, NotLeader) and asked.times <= _HINTS_MAX:
                    self._send([asked])  # at once; `_HINTS_MAX` ends a loop of two nodes that name each other
                continue
            del self._asked[answer.id]
            asked.done(error)

    def on_leader(self) -> None:
        """Resend requests after the leader, or the route to it, has changed."""
        leader = self._routes.leader()
        self._hint = ""
        if leader != self.addressee:
            self.addressee = ""
            self._take_over()
        if leader:
            self._logged = ""
            moved = [it for it in self._asked.values() if it.sent_to != leader]
            self._send([it for it in moved if not it.sent_to or it.question.about not in _ASKED_ANYBODY])

    def on_lost(self, node: str) -> None:
        """Retry the requests that were in flight on a lost connection to a node."""
        if node == self.addressee:
            self.addressee = ""
            self._take_over()
        self.ask_again(node)

    def ask_again(self, node: str) -> None:
        """Retry the requests that were sent to a node. A lost watch would otherwise wait for its deadline."""
        for asked in self._asked.values():
            if asked.sent_to == node:
                asked.lose()
                self._look_later()

    def end_watches(self, holder: str = "") -> None:
        """Make watches read again, because their revisions are invalid: those waiting at `holder`, or else all."""
        watches = [it for it in self._asked.values() if it.question.about is QuestionKind.WATCH]
        self.on_answers([Answer(it.question.id, OTHER_HISTORY) for it in watches if holder in ("", it.sent_to)])

    async def close(self) -> None:
        """End the session, if that is possible at once, and fail the waiting requests. Idempotent."""
        if self._closed:
            return
        session, self.session = self.session, None
        if session is not None and self._routes.leader():
            ended = asyncio.Event()
            body = encode_command(CloseSession(session.handle))
            self.ask(QuestionKind.COMMAND, body, _GOODBYE_S, lambda answer: ended.set())
            await ended.wait()
        self._closed = True
        self._take_over()
        for timer in (self._timer, self._renewal):
            if timer is not None:
                timer.cancel()
        for done in [*(asked.done for asked in self._asked.values()), *(done for _, _, done in self._held)]:
            done(stopped_meanwhile())
        self._asked.clear()
        self._held.clear()

    # -- sending

    def _send_fresh(self) -> None:
        fresh, self._fresh = self._fresh, []
        self._send([asked for asked in fresh if asked.question.id in self._asked])

    def _send(self, asked: Sequence[_Asked]) -> None:
        anybody = [one for one in asked if one.question.about in _ASKED_ANYBODY]
        if anybody:
            by_holder: dict[str, list[_Asked]] = {}
            for one in anybody:
                by_holder.setdefault(self._routes.holder(one.question), []).append(one)
            for holder, its in by_holder.items():
                self._send_to(holder, its)
            asked = [one for one in asked if one.question.about not in _ASKED_ANYBODY]
        if asked:
            self.addressee = self._hint or self._routes.leader()
            self._send_to(self.addressee, asked)

    def _send_to(self, node: str, asked: Sequence[_Asked]) -> None:
        if not node:
            self._routes.begin()
            return
        now = self._loop.time()
        for one in asked:  # before the send, because a request to this node may get its reply at once
            if one.sent_to:
                one.patience_s = _PATIENCE_S.get(one.question.about, _ASK_AGAIN_S)
            one.sent_to, one.sent_at, one.is_direct = node, now, False
            one.times += 1
        if not self._routes.ask(node, [one.question for one in asked]):
            for one in asked:
                one.lose()
                one.times -= 1
            self._look_later()

    def _slowness(self) -> int:
        """Return the factor that stretches the check and retry intervals while the machine is short of CPU."""
        return _STARVED_FACTOR if self._is_starved() else 1

    def _look_later(self, due: float = 0.0) -> None:
        due = max(due, self._loop.time() + _LOOK_S * self._slowness())
        if self._closed or (self._timer is not None and self._timer.when() <= due):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(due, self._look)

    def _look(self) -> None:
        """Fail the requests whose deadline has passed, and resend those that seem lost."""
        self._timer = None
        now = self._loop.time()
        for asked in [asked for asked in self._asked.values() if asked.ends_at <= now]:
            if self._asked.pop(asked.question.id, None) is not None:
                asked.done(self.late(asked.times > 0 and asked.question.about is QuestionKind.COMMAND))
        for held in [held for held in self._held if held[1] <= now]:
            self._held.remove(held)
            held[2](self.late(False))
        self._release_held()  # the user's loop may have freed space in the session's window
        slowness = self._slowness()
        self._send([it for it in self._asked.values() if not it.sent_to or now - it.sent_at > it.patience_s * slowness])
        if slowness == 1 and any(it.is_overdue(now) for it in self._asked.values()):
            self.on_overdue()
        if self._held:
            self._look_later()
        elif self._asked:
            self._look_later(min(asked.rests_until() for asked in self._asked.values()))

    def late(self, maybe: bool) -> Error:
        """Return the error for a request that has timed out, and log a missing majority once per reason.

        Args:
            maybe: Whether the request may still be applied.
        """
        why_not = self._routes.why_not()
        hint = "it may yet be carried out" if maybe else "nothing was done"
        if why_not:
            is_early = self._is_unfounded() and self._loop.time() < self._started_at + _FOUNDING_S
            said = f"{'wait' if is_early else 'fail'}: {why_not}"
            if said != self._logged:
                self._logged = said
                _log.log(logging.INFO if is_early else logging.WARNING, "requests to consensus %s", said)
            error: Error = NoQuorum(f"no majority answers: {why_not}", hint=hint, maybe_carried_out=maybe)
        else:
            error = DeadlineExceeded("consensus did not answer in time", hint=hint, maybe_carried_out=maybe)
        error.retryable = error.retryable and not maybe
        return error

    # -- the session

    def _open_session(self) -> None:
        if self.session is not None or self._is_opening or self._closed:
            return
        self._is_opening = True

        def opened(answer: Answer | Error) -> None:
            self._is_opening = False
            if isinstance(answer, Error) or not isinstance(answer.result, int):
                if self._held and not isinstance(answer, Error):
                    error = error_of(answer.result) if isinstance(answer.result, Failure) else Error("no session")
                    held, self._held = self._held, collections.deque()
                    for _, _, done in held:
                        done(error)
                elif self._held:
                    self._open_session()  # `_look` fails the operations whose deadline has passed
                return
            self.session = SessionRequests(answer.result, threading.Lock())
            self._renew_later()
            self._release_held()

        opening = OpenSession(self._name, self._ttl_s, handle=new_handle())
        self.ask(QuestionKind.COMMAND, encode_command(opening), self._ttl_s, opened)

    def _release_held(self) -> None:
        while self._held and self.session is not None and not self.session.full:
            self._do(*self._held.popleft())

    def _renew_later(self) -> None:
        self._renewal = self._loop.call_later(self._ttl_s / _RENEWALS, self._renew)

    def _renew(self) -> None:
        session = self.session
        if session is None or self._closed:
            return
        self._renew_later()
        if not self._is_well():
            return

        def renewed(answer: Answer | Error) -> None:
            if isinstance(answer, Answer) and answer.result == 0:
                self._on_session_gone(session)

        self.ask(QuestionKind.RENEW, _encode(session.handle), min(self._ttl_s / _RENEWALS, _RENEW_TIMEOUT_S), renewed)

    def _on_session_gone(self, session: SessionRequests) -> None:
        if self.session is session:
            _log.warning("the session of this node has ended: it was not renewed for %g s", self._ttl_s)
            self.session = None
            if self._renewal is not None:
                self._renewal.cancel()


def new_handle() -> int:
    """Return an unguessable handle for a new session."""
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
            return BadRequest(failure.message)
        case FailureCode.FENCED | FailureCode.CONFLICT:
            return Conflict(failure.message, reason=failure.code.value)
        case FailureCode.ANSWERED:
            return DeadlineExceeded(failure.message, maybe_carried_out=True)
    return Error(failure.message)
