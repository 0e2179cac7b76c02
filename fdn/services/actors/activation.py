"""The activation of one actor on the node that holds it: its mailbox, its turns and its commits.

The activation first *claims* the actor. The *grant* makes this node the *holder*, and brings the stored state. The
*release* is the last commit, which gives the grant up. *Kept replies* answer duplicates of earlier calls; a *review*
renews or drops the long-term ones. The *outbox* holds the tasks that turns have submitted.

An activation is claiming (`record` is None), then serving, then leaving (`_leaving` is set). It ends with `task`, after
the release or at any failure. The calls that are still open then get `_end_reply`.

A *turn* is one call or alarm. Turns run one at a time. `_serve` starts those of the mailbox. To save a loop iteration,
`call` and `_catch_up` may start one inside the calling task, but only if `_is_free`. A turn that suspends becomes
`_turn_task`, which `_serve` awaits before any other turn starts.

With saved state, a finished turn waits in `_uncommitted`, and then in `_in_commit` until its reply. Invariants:

- A reply is sent only after its turn's commit, even for a read. The commit's fencing token keeps a former holder from
  replying with stale state.
- At most one commit is in flight, and it carries all turns that have finished since the previous one. The next turn may
  run meanwhile.
- A failed commit ends the activation, because later turns may have built on the state that was not stored.
"""

import asyncio
import collections
import contextlib
import contextvars
import logging
import struct
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import BadRequest, Cancelled, Conflict, Corrupt, DeadlineExceeded, Error, Overloaded, VersionMismatch
from fdn.runner.call_admission import WAITED_SHARE, CallAdmission, admission_refusal
from fdn.scopes.background import start_task
from fdn.scopes.context import Context, Scope, get_scope, new_span, new_trace, scope_var
from fdn.scopes.process_exits import contain_exits
from fdn.scopes.submissions import Submissions, set_submissions
from fdn.services.actors.actor_instance import ActorInstance, IsolatedInstance, TurnInput
from fdn.services.actors.call_deduplication import KeptReplies
from fdn.services.actors.context import TurnEffects
from fdn.services.actors.inner_calls import undone_prefix
from fdn.services.actors.messages import (
    INNER_PREFIX,
    ActorAlarm,
    ActorCall,
    ActorGrant,
    ActorRecord,
    ActorRedirect,
    CallOutcome,
    CommitActor,
    from_actor,
    pack,
)
from fdn.values.backoff import Backoff
from fdn.values.exception_reports import summary_of
from fdn.values.redaction import redacted

if TYPE_CHECKING:
    from fdn.services.actors.actor_host import ActorHost

__all__ = ("Activation", "ActorTurn")

_log = logging.getLogger(__name__)
_FAIL_EARLY_S: Final = 0.1  # a call fails this long before its deadline, so that the caller learns the cause
_CALL_COST_S: Final = 50e-6  # the overhead of a call outside its method
_ALARM_MARK: Final = "\t"  # precedes an alarm's name in the name of its mark; no id begins with a tab
_ALARM_BACKOFF: Final = Backoff(1.0, 300.0)
_SLICE_S: Final = 0.005  # how long methods that never wait may run before yielding to the event loop
# A turn shorter than this is quick; see `_is_quick`.
_QUICK_S: Final = 0.002
_BRIEF_S: Final = 0.02  # a caller's `CallWindow` holds enough calls this brief to keep any node busy
_REQUEST_ID_KEEP_S: Final = 60.0  # how long the id of an operator's request is kept, to detect retries
_REVIEW_S: Final = 10.0  # between two checks of the replies that are kept while their tasks live
# the alarm name of the empty turn that `confirm` commits
_NO_ALARM: Final = "\0"
_NEVER_QUEUED: Final = CallAdmission()  # the admission state of every method whose calls have never queued
_Reply = CallOutcome | ActorRedirect


class ActorTurn(msgspec.Struct, eq=False):
    """One call or alarm in an actor's mailbox.

    Attributes:
        variables: The caller's context variables, with which the method runs.
        answer: Resolves with the reply.
        alarm: The name of the alarm that the turn runs, or empty for a call.
        number: A random id, which identifies the turn in `ActorCall.chain`.
        budget_s: The time that the call had left when it arrived on this node.
        is_brief: Whether the turn took less than `_BRIEF_S`.
        is_overdue: Whether the method was cancelled at its deadline.
        earlier: The value for `CallOutcome.earlier`.
    """

    method: str
    arguments: dict[str, bytes]
    call: ActorCall
    context: Context
    variables: contextvars.Context
    answer: "asyncio.Future[_Reply]"
    alarm: str = ""
    number: int = 0
    began_at: float = 0.0
    budget_s: float = 0.0
    is_alone: bool = False  # the call has not waited in any queue, so it is never refused
    is_brief: bool = False
    is_overdue: bool = False
    earlier: int = 0


class Activation:
    """One actor in this node's memory, from its first call until it is idle, moves, or loses its grant.

    Attributes:
        record: The actor's record since the grant; None while the claim is in flight.
        running: The turn whose method is running.
        busy_s: Seconds spent in methods since the balancer's last measurement.
        load: Smoothed seconds in methods per second.
        is_released: Whether the leader has confirmed the release of the actor.
        rival: The id of a node that has won a concurrent claim for an actor without saved state.
        task: Runs for the activation's lifetime.
    """

    def __init__(self, host: "ActorHost", key: str) -> None:
        self._host, self._loop, self.key, self.actor = host, host.loop, key, f"{host.declared.name}/{key}"
        self.record: ActorRecord | None = None
        self.running: ActorTurn | None = None
        # `state` is the encoded state after the last turn, committed or not. `calls` counts the finished turns.
        self.state, self.calls, self.busy_s, self.load, self.rival = b"", 0, 0.0, 0.0, ""
        self.started_at = self.used_at = self._loop.time()
        # the turns whose callers still wait for the reply
        self._open: dict[ActorTurn, None] = {}
        self._mailbox: collections.deque[ActorTurn] = collections.deque()
        self._notes = b""  # the type notes of `state`
        self._replies = KeptReplies(self.actor, host.settings)
        self._reviewing: asyncio.Task[None] | None = None
        self._admissions: dict[str, CallAdmission] = {}  # by method, created once one of its calls has queued
        # Collects the changes for the next commit. The token (0, 0) is a placeholder until `_load_grant`; commits are
        # numbered from 1.
        self._next_commit = CommitActor(self.actor, (0, 0), 1, host.declared.version)
        self._uncommitted: list[tuple[ActorTurn, bytes | BaseException]] = []  # finished turns, for the next commit
        self._committing: asyncio.Future[bool] | None = None  # stays set after a failure, which bars further commits
        # the turns of the commit in flight
        self._in_commit: list[tuple[ActorTurn, bytes | BaseException]] = []
        # wakes `_serve`; `_is_idle` is true while `_serve` waits between turns
        self._has_work = asyncio.Event()
        self._instance: ActorInstance | IsolatedInstance | None = None
        self._is_idle = False
        self._is_quick = False  # whether the last turn was so short that admission control is not worth its cost
        self._turn_task: asyncio.Task[None] | None = None  # the running turn's task, once its method has suspended
        self._leaving: tuple[str, bool] | None = None  # the successor's node id, and whether to pin the actor there
        self._deletes = self.is_released = False
        self._request_id = ""
        # what the open calls get when the activation ends
        self._end_reply: ActorRedirect | Error = ActorRedirect()
        self._idle_timer: asyncio.TimerHandle | None = None
        self._has_started = self._loop.create_future()
        self.task = self._spawn(self._run_lifecycle())
        self.task.add_done_callback(self._on_ended)

    @property
    def open_calls(self) -> int:
        """The number of calls that wait, run or commit."""
        return len(self._open)

    @property
    def is_leaving(self) -> bool:
        """Whether the activation is being released, and starts no further turn."""
        return self._leaving is not None

    async def call(self, method: str, arguments: dict[str, bytes], call: ActorCall, context: Context) -> _Reply:
        """Run a call in its turn, and return after its commit.

        Raises:
            Conflict: The running call waits for this call, which would be a deadlock.
            Overloaded: The mailbox is full.
            DeadlineExceeded: The call is about to miss its deadline. The message names the cause.
        """
        if (running := self.running) and (waits := (self.actor, running.method, running.number)) in call.chain:
            cycle = [f"{actor}.{name}" for actor, name, _ in call.chain[call.chain.index(waits) :]]
            hint = "an actor runs one call at a time: call its own methods on self, or let an alarm make the call"
            raise Conflict(f"call cycle: {' -> '.join(cycle)} -> {self.actor}.{method}", hint=hint)
        if len(self._open) >= (limit := self._host.declared.mailbox_max or self._host.settings.mailbox_max):
            self._host.record_incident("mailbox_full", self.actor, f"mailbox_max={limit}; {self._activity()}")
            hint = "call less often, spread the calls over more keys, or raise mailbox_max"
            raise Overloaded(f"the mailbox of actor {self.actor} holds {limit} calls; {self._activity()}", hint=hint)
        turn = ActorTurn(method, arguments, call, context, contextvars.copy_context(), self._loop.create_future())
        if self._mailbox and self._is_quick:
            self._catch_up()
        now, scope = self._loop.time(), get_scope()
        # The budget counts from the call's arrival on this node, which includes its wait in the service's queue.
        turn.budget_s = context.deadline_at - ((scope and scope.arrived_at) or now)
        if has_run := not self._mailbox and self._is_free():  # hot path: run now, without a loop iteration
            # A call that has spent at most `WAITED_SHARE` of its budget counts as not having waited.
            turn.is_alone = context.deadline_at - now >= (1 - WAITED_SHARE) * turn.budget_s
            self._begin(turn, not self._is_quick and self._needs_admission(turn, now))
            if turn.answer.done():
                return turn.answer.result()
        # A short call gives up at most a twentieth of its time.
        early_s = min(_FAIL_EARLY_S, (context.deadline_at - now) / 20)
        timer = self._loop.call_at(context.deadline_at - early_s, self._give_up, turn)
        try:
            return await self._enqueue(turn, has_run)
        finally:
            timer.cancel()

    async def started(self) -> ActorRedirect | None:
        """Wait for the claim. Return None if this node holds the actor, and otherwise a redirect."""
        await asyncio.wait([self._has_started, self.task], return_when=asyncio.FIRST_COMPLETED)
        if not self.task.done():
            return None
        if isinstance(self._end_reply, Error):
            raise self._end_reply
        return self._end_reply

    async def run_alarms(self) -> ActorRedirect | None:
        """Run the due alarms, the earliest first. Return a redirect if this node has lost the actor."""
        assert self.record is not None
        alarms, now = self.record.alarms, self._host.peers.wall()
        due = sorted((name for name in alarms if alarms[name].at <= now), key=lambda name: alarms[name].at)
        for name in due:
            if isinstance(reply := await self._enqueue(self._internal_turn(name)), ActorRedirect):
                return reply
        return None if due else await self.confirm()

    async def confirm(self) -> ActorRedirect | None:
        """Commit an empty turn, and return None if this node still holds the actor.

        The leader does not notify a former holder, so only a commit reveals that the actor has moved.
        """
        reply = await self._enqueue(self._internal_turn(_NO_ALARM))
        return reply if isinstance(reply, ActorRedirect) else None

    def leave(self, successor: str = "", *, pins: bool = False, deletes: bool = False, request_id: str = "") -> None:
        """Begin the release: finish the running turn, commit, redirect the waiting calls, and end `task`.

        Args:
            successor: The id of the node for which the actor is reserved, or empty.
            pins: Whether rebalancing must leave the actor on the successor.
            deletes: Whether to delete the state and the alarms.
            request_id: The id of the operator's request. It is stored among the kept replies, so that a retry acts
                once.
        """
        if self._leaving is None:
            self._request_id = request_id
            self._leaving, self._deletes = (successor, pins), deletes
            self._has_work.set()

    def has_applied(self, request_id: str) -> bool:
        """Return whether an earlier activation has already applied the operator's request with this id."""
        return self._replies.knows(self._as_call(request_id))

    def _as_call(self, request_id: str) -> ActorCall:
        # A non-zero number is needed, because `keep_for_duplicates` ignores the number 0, which marks a user's id.
        return ActorCall(self.key, id=request_id, number=1)

    def check_idle(self) -> None:
        """Release the actor if it has been idle for long enough. Otherwise schedule the next check."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if (idle_s := self._host.declared.idle_s) is None or self.task.done():
            return
        left_s = idle_s if self._open or self.running else self.used_at + idle_s - self._loop.time()
        # A timer may fire slightly early, so a millisecond counts as elapsed.
        if left_s <= 0.001:
            self.leave()
        else:
            self._idle_timer = self._loop.call_later(left_s, self.check_idle, context=contextvars.Context())

    # -- life cycle

    async def _run_lifecycle(self) -> None:
        """Claim the actor, serve its mailbox, and release it. This is the body of `task`."""
        try:
            if isinstance(granted := await self._host.claim(self), ActorRedirect):
                self._end_reply = granted
                return
            self._load_grant(granted)
            del granted  # free it, or its replies would stay in memory past their expiry
            self._instance = self._host.instance_of(self.key)
            await self._serve()
            assert self._leaving is not None
            await self._commit_release(*self._leaving)
        except Error as error:
            self._end_reply = error
        finally:
            if self._turn_task is not None:
                self._turn_task.cancel()
                await asyncio.wait([self._turn_task])
            for helper in (self._committing, self._reviewing):
                if helper is not None:
                    helper.cancel()
            self._committing = None
            if isinstance(self._instance, IsolatedInstance):
                await self._instance.place.close()
            elif self._instance is not None:
                self._instance.end()

    async def _serve(self) -> None:
        """Run the turns of the mailbox, until the actor leaves."""
        slice_ends_at = self._loop.time() + _SLICE_S
        # In order: finish a suspended turn; wait for the commit if the outbox is half full; sleep or yield; run the
        # next turn.
        while self._turn_task is not None or self._leaving is None:
            if self._turn_task is not None:
                await self._await_turn(self._turn_task)
            elif (
                self._next_commit.outbox
                and self._committing
                and _outbox_bytes(self._next_commit) > self._bytes_max // 2
            ):
                await asyncio.wait([self._committing])
            elif not self._mailbox or self.used_at > slice_ends_at:
                self._has_work.clear()
                self._is_idle = True
                await (asyncio.sleep(0) if self._mailbox else self._has_work.wait())
                self._is_idle = False
                slice_ends_at = self._loop.time() + _SLICE_S
            else:
                self._begin_next()

    async def _await_turn(self, turn_task: "asyncio.Task[None]") -> None:
        """Wait for a turn whose method has suspended, and cancel the method at its deadline."""

        def interrupt(turn: ActorTurn) -> None:
            turn.is_overdue = turn_task.cancel()

        if self.running is not None:
            timer = self._loop.call_at(self.running.context.deadline_at, interrupt, self.running)
            try:
                with contextlib.suppress(asyncio.CancelledError):  # the method may have cancelled its own task
                    await turn_task
            finally:
                timer.cancel()
        self._turn_task = None
        if self.task.cancelling():
            raise asyncio.CancelledError

    def _load_grant(self, granted: ActorGrant) -> None:
        self.record, self.state, self._next_commit.token = granted.record, granted.state, granted.record.token
        self._notes = granted.notes
        self._replies.load(granted.replies, self._host.peers.wall())
        self._start_reviews()
        self._has_started.set_result(None)
        self.check_idle()
        self._report_size()

    async def _commit_release(self, successor: str, pins: bool) -> None:
        """Send the final commit, which gives up the grant, and wait until all commits are stored."""
        self._end_reply = ActorRedirect(successor)
        if self._host.declared.is_saved:
            if self._deletes:
                self._next_commit.state, self._next_commit.notes, self._next_commit.alarms = b"", b"", {}
            else:
                self._save_late_change()
            if self._request_id:
                now = self._host.peers.wall()
                self._replies.keep_for_duplicates(
                    self._as_call(self._request_id), 0, b"", now, _REQUEST_ID_KEEP_S, self._next_commit.replies
                )
            self._next_commit.successor, self._next_commit.pins = successor, pins
            self._commit()
            while self._committing is not None:
                await asyncio.wait([self._committing])
        self.is_released = True

    def _save_late_change(self) -> None:
        """Add to the release what the object's tasks and threads have changed since the last call."""
        try:
            if isinstance(self._instance, ActorInstance) and (effects := self._instance.late_change()):
                self._apply(effects, "")
        except BadRequest as error:
            _log.error("actor %s drops a change that was made outside its calls: %s", self.actor, error.message)

    def _roll_back(self) -> None:
        if isinstance(self._instance, ActorInstance) and self._host.declared.is_saved:
            self._instance.end()

    def _on_ended(self, task: "asyncio.Task[None]") -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        # A cancelled task keeps its frames until its error is read. The frames would keep the actor in memory until a
        # full garbage collection.
        self._reviewing = None
        with contextlib.suppress(asyncio.CancelledError):
            self._fail(task.exception())
        self._host.forget(self)
        for turn in self._open:
            _resolve(turn, self._end_reply)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        return start_task(work, self._loop, name=f"fdn-actor-{self.actor}", context=contextvars.Context())

    # -- turns

    def _is_free(self) -> bool:
        """Whether a turn may start inside the calling task, because `_serve` is idle and nothing else is due."""
        return self._is_idle and not (
            self._turn_task or self._leaving or self._next_commit.outbox or self.task.cancelling()
        )

    def _catch_up(self) -> None:
        """Run up to two queued turns for one new call.

        The backlog thus moves from the mailbox to the service's queue, where a refusal is cheap.
        """
        for _ in range(2):
            if self._mailbox and self._is_free():
                self._begin_next()

    def _begin_next(self) -> None:
        if not (turn := self._mailbox.popleft()).answer.done():
            self._begin(turn, bool(self._mailbox) and self._needs_admission(turn, self._loop.time()))

    def _begin(self, turn: ActorTurn, needs_admission: bool) -> None:
        """Run a turn in its caller's context, until it ends or suspends. Only a method that may wait gets a task."""
        declared, work = self._host.declared, self._admit_and_run(turn) if needs_admission else self._run_turn(turn)
        if turn.alarm or declared.isolated or declared.methods[turn.method].waits:
            self._run_as_task(turn, work)
            return
        try:
            # Drive the coroutine by hand. With a plain method, one `send` runs it to its end.
            turn.variables.run(work.send, None)
        except StopIteration:
            return
        self._run_as_task(turn, work)  # it has paused in `_confirm`

    def _run_as_task(self, turn: ActorTurn, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.Task(work, loop=self._loop, name="fdn-actor-turn", context=turn.variables, eager_start=True)
        self._turn_task = None if task.done() else task
        if not task.done():
            self._has_work.set()
        elif not task.cancelled():  # a method may cancel its own task, and return
            task.result()

    async def _enqueue(self, turn: ActorTurn, has_run: bool = False) -> _Reply:
        """Wait for a turn's reply. Add the turn to the mailbox first, unless it has already started."""
        if self.task.done():
            return ActorRedirect()
        if len(self._mailbox) > 2 * len(self._open) + 16:  # purge the turns whose callers gave up during a long call
            self._mailbox = collections.deque(each for each in self._mailbox if not each.answer.done())
        # Both dicts serve as ordered sets. `warm` holds the activations that the balancer measures.
        self._open[turn] = self._host.warm[self] = None
        if not has_run:
            self._mailbox.append(turn)
            self._has_work.set()
        try:
            return await turn.answer
        finally:
            del self._open[turn]

    def _needs_admission(self, turn: ActorTurn, now: float) -> bool:
        """Whether a turn is subject to admission control: it has queued for a while, or its method is overloaded."""
        admission = self._admissions.get(turn.method, _NEVER_QUEUED)
        return not turn.alarm and admission.should_check(turn.context.deadline_at - now, turn.budget_s, now)

    async def _admit_and_run(self, turn: ActorTurn) -> None:
        """Run a call that has queued, or refuse it if it cannot finish in time."""
        admission, now, deadline_at = self._admission(turn), self._loop.time(), turn.context.deadline_at
        may_refuse = not turn.is_alone and not self._replies.knows(turn.call)
        if may_refuse and admission.should_refuse(deadline_at - now, turn.budget_s, now):
            _resolve(turn, admission_refusal(f"{self.actor}.{turn.method}"))
        else:
            await self._run_turn(turn)
            admission.on_ended(now, deadline_at, turn.budget_s, self.used_at)

    def _admission(self, turn: ActorTurn) -> CallAdmission:
        return self._admissions.get(turn.method) or self._admissions.setdefault(turn.method, CallAdmission())

    async def _run_turn(self, turn: ActorTurn) -> None:
        """Run one turn, measure its load, and queue its outcome for the next commit.

        An actor without saved state replies at once.
        """
        self.running, turn.began_at, turn.number = turn, self._loop.time(), self._host.peers.rng.getrandbits(48)
        outcome: bytes | BaseException
        try:
            outcome = await (self._run_alarm(turn) if turn.alarm else self._run_call(turn))
        except Exception as error:
            outcome = from_actor(error)
        finally:
            self.running, self.used_at = None, self._loop.time()
        if turn.call.task or turn.call.is_repeated:
            self._start_reviews()
        self.calls += 1
        self._host.warm[self] = None
        self._is_quick = self.used_at - turn.began_at < _QUICK_S
        turn.is_brief = self.used_at - turn.began_at < _BRIEF_S
        self.busy_s += self.used_at - turn.began_at + _CALL_COST_S
        if self._host.declared.is_saved:
            self._uncommitted.append((turn, outcome))
            self._commit()
        else:
            self._next_commit.replies.clear()
            self._reply(turn, outcome)

    async def _run_call(self, turn: ActorTurn) -> bytes:
        """Run a call and keep its outcome, or return the kept outcome if the call is a duplicate."""
        call, replies, wall = turn.call, self._replies, self._host.peers.wall
        digest = replies.digest_of(call, turn.method, turn.arguments)
        headers = turn.context.headers
        left_s = turn.context.deadline_at - turn.began_at
        if call.is_repeated:
            replies.prolong(call, wall(), self._next_commit.replies)
        is_inner = not call.number and call.id.startswith(INNER_PREFIX)
        if (result := replies.find(call, digest, headers, wall())) is not None:
            turn.earlier = replies.earlier_changes(call) if is_inner else 0
            if call.is_repeated and call.handle is not None:
                replies.keep_for_duplicates(call, digest, result, wall(), left_s, self._next_commit.replies)
            return result
        # A handle's id with its number, and an inner call's id, stand for the arguments too.
        origin = call.id, call.number or replies.mark_of(call.id)
        try:
            effects = await self._run_method(turn, origin if call.number or is_inner else (*origin, digest))
        except Exception as error:
            replies.keep_error(call, digest, error, wall(), left_s, self._next_commit.replies)
            raise
        is_read = self._host.declared.is_saved and effects.state is None and not effects.alarms and not effects.outbox
        if is_inner and not is_read and (prefix := undone_prefix(call.id)):
            replies.undo(prefix, turn.number, wall(), self._next_commit.replies)
        replies.keep(call, digest, headers, effects.result, is_read, wall(), left_s, self._next_commit.replies)
        return effects.result

    async def _run_method(self, turn: ActorTurn, origin: tuple[str | int, ...]) -> TurnEffects:
        """Run the method, and add its effects to the next commit. `origin` is that of `TurnInput`."""
        assert self.record is not None
        assert self._instance is not None
        chain = (*turn.call.chain, (self.actor, turn.method, turn.number))
        now = self._host.peers.wall()
        version = self.record.version
        given = TurnInput(turn.method, turn.arguments, self.state, self._notes, version, now, chain, turn.context)
        given.may_note = self._host.peers.may_note()
        if given.may_note:  # until the upgrade is confirmed, another member may know no undoing
            given.origin = origin
        given.task = turn.call.task
        given.alarms = self.record.alarms
        if turn.alarm:
            given.is_alarm = True
            given.alarms = {**given.alarms}
            given.is_constrained = given.alarms.pop(turn.alarm).is_constrained
        try:
            if self._host.declared.is_saved:
                effects = await contain_exits(self._instance(given))
            else:  # `delay` has no commit to join, so the reply waits for its tasks
                set_submissions(submissions := Submissions())
                try:
                    effects = await contain_exits(self._instance(given))
                except Exception:
                    await _confirm(submissions)
                    raise
                finally:
                    submissions.has_ended = True
                if submissions.unstored:
                    await _confirm(submissions)
            # The method has caught the cancellation, but its caller has an error. No caller waits for an alarm.
            if turn.is_overdue and not turn.alarm:
                self._roll_back()
                raise asyncio.CancelledError
        except asyncio.CancelledError:
            raise Cancelled(f"{self.actor}.{turn.method} was cancelled, or has missed its deadline") from None
        except (Corrupt, VersionMismatch) as error:
            if error.facts.get("actor") == self.actor:
                self._host.record_incident("state_unreadable", self.actor, error.message)
            raise
        finally:
            if self.task.cancelling():
                raise asyncio.CancelledError
        try:
            self._apply(effects, turn.alarm)
        except BadRequest:
            self._roll_back()
            raise
        return effects

    def _apply(self, effects: TurnEffects, fired: str) -> None:
        """Check the sizes of a turn's effects, and then apply them in memory and to the next commit.

        `fired` is the name of the alarm that the turn has run, or empty.
        """
        assert self.record is not None
        alarms = {} if effects.deletes else self.record.alarms
        if effects.alarms or fired:
            merged = {**alarms, fired: None, **effects.alarms}
            alarms = {name: alarm for name, alarm in merged.items() if alarm is not None}
            self._check_size("alarms", len(pack(alarms)))
        self._check_size("state", len(effects.state or b""))
        if effects.outbox:
            # An outbox entry is (partition, tenant, encoded request).
            self._check_size("submitted tasks", sum(len(entry[2]) for entry in effects.outbox))
            self._next_commit.outbox += effects.outbox
        if alarms is not self.record.alarms:
            self._pass_on_marks(effects, fired)
            self._next_commit.alarms = self.record.alarms = alarms
        if effects.state is not None:
            self._next_commit.state = self.state = effects.state
            self.record.version = self._host.declared.version
            if effects.notes != self._notes:
                self._next_commit.notes = self._notes = effects.notes

    def _pass_on_marks(self, effects: TurnEffects, fired: str) -> None:
        """Give the mark of an alarm that may have begun to its replacement. Clear the mark of one that has ended."""
        assert self.record is not None
        for name in self.record.alarms.keys() if effects.deletes else {fired, *effects.alarms}:
            if (former := self.record.alarms.get(name)) is None:
                continue
            kept = self._replies.mark_of(_ALARM_MARK + name)
            is_replaced = name != fired and not effects.deletes and effects.alarms[name] is not None
            mark = (kept or (former.at <= effects.now and _first_mark(former))) if is_replaced else 0
            if mark != kept:
                self._replies.keep_mark(_ALARM_MARK + name, mark, None, effects.now, self._next_commit.replies)

    async def _run_alarm(self, turn: ActorTurn) -> bytes:
        """Run an alarm if it is still due. If its method raises, reschedule it with backoff."""
        assert self.record is not None
        alarm, host = self.record.alarms.get(turn.alarm), self._host
        if alarm is None or alarm.at > host.peers.wall():
            return b""
        scope = Scope(new_trace(), new_span(), turn.began_at + host.settings.alarm_timeout_s, alarm.headers)
        scope_var.set(scope)
        turn.method, target = alarm.method, f"{host.declared.name}.{alarm.method}"
        trace = scope.trace_id.hex(), scope.span_id.hex()
        turn.context = Context(host.peers.name, host.peers.node, target, *trace, scope.deadline_at, alarm.headers or {})
        meter = host.peers.meters.get("alarm.in", target, self._loop.time)
        meter.running[id(turn)] = turn.began_at
        name = _ALARM_MARK + turn.alarm
        mark = self._replies.mark_of(name) or _first_mark(alarm)
        try:
            if (method := host.declared.methods.get(alarm.method)) is None:
                raise BadRequest(f"actor {host.declared.name} has no method {alarm.method}")
            turn.arguments = method.name_arguments(alarm.args, {}, alarm.parameters)
            await self._run_method(turn, (name, mark))
            meter.ended(turn.began_at)
        except Exception as error:
            meter.ended(turn.began_at, error)
            self._replies.keep_mark(name, mark, None, host.peers.wall(), self._next_commit.replies)
            backoff_s = _ALARM_BACKOFF.delay_s(alarm.failures + 1)
            _log.error(
                "alarm %s of actor %s failed; next try in %g s", turn.alarm, self.actor, backoff_s, exc_info=error
            )
            text = summary_of(error)[:200].encode(errors="replace").decode()
            later = msgspec.structs.replace(
                alarm, at=host.peers.wall() + backoff_s, failures=alarm.failures + 1, error=text
            )
            self._next_commit.alarms = self.record.alarms = {**self.record.alarms, turn.alarm: later}
        finally:
            del meter.running[id(turn)]
        return b""

    def _internal_turn(self, alarm: str) -> ActorTurn:
        """Return a turn without a caller, for an alarm or for `confirm`."""
        context = Context("", "", "", "", "", 0.0)  # `_run_alarm` fills the turn in
        return ActorTurn("", {}, ActorCall(self.key), context, contextvars.Context(), self._loop.create_future(), alarm)

    def _give_up(self, turn: ActorTurn) -> None:
        """Fail a call shortly before its deadline, with a message that says what the actor is doing."""
        self._admission(turn).on_missed(self._loop.time())
        message = f"{self.actor}.{turn.method} got no answer in time: {self._activity()}"
        hint = "allow more time; two actors that call each other at once wait for each other"
        _resolve(turn, DeadlineExceeded(message, hint=hint))

    def _activity(self) -> str:
        """Describe what the actor is doing now, for error messages."""
        if isinstance(self._instance, IsolatedInstance) and (reason := self._instance.start_failure):
            return f"the actor waits for its worker process, which cannot start: {reason}"
        if self.running is not None:
            age_s = self._loop.time() - self.running.began_at
            return f"the actor has been running {self.running.method} for {age_s:.1f} s"
        step = "starts" if self.record is None else "saves"
        return f"the actor {step}, and waits for its partition, which needs a majority of its copies and of the voters"

    @property
    def _bytes_max(self) -> int:
        return self._host.settings.state_bytes_max

    def _check_size(self, what: str, size: int) -> None:
        if size > self._bytes_max:
            message = f"the {what} of actor {self.actor} would take {size} bytes"
            self._host.record_incident("state_full", self.actor, message)
            hint = "spread the data over more keys; the call has changed nothing"
            raise BadRequest(f"{message}; actors.state_bytes_max is {self._bytes_max}", hint=hint)

    def _start_reviews(self) -> None:
        if self._replies.has_long_term and (self._reviewing is None or self._reviewing.done()):
            self._reviewing = self._spawn(self._review())

    async def _review(self) -> None:
        """Periodically drop the long-term replies whose tasks have ended."""
        peers = self._host.peers
        while self._replies.has_long_term:
            await asyncio.sleep(_REVIEW_S)
            due = self._replies.due(peers.wall())
            living = await peers.live_tasks({it.task for it in due.values() if it.task})
            self._replies.review(due, living, peers.wall(), self._next_commit.replies)

    # -- commits

    def _commit(self) -> None:
        """Send the next commit, unless one is in flight."""
        if self._committing is None and (self._uncommitted or self._next_commit.successor is not None):
            commit = self._next_commit
            self._next_commit = CommitActor(self.actor, commit.token, commit.number + 1, commit.version)
            self._in_commit, self._uncommitted = self._uncommitted, []
            try:
                self._committing = self._host.commits.commit(self.actor, pack(commit))
            except BadRequest as unstorable:
                self._committing = self._loop.create_future()
                self._committing.set_exception(unstorable)
            self._committing.add_done_callback(self._on_committed, context=contextvars.Context())

    def _on_committed(self, stored: "asyncio.Future[bool]") -> None:
        error = None if stored.cancelled() else stored.exception()
        if stored is not self._committing:  # the activation has ended
            return
        # A retried release finds its own token outdated, and ends here too. Callers then get their replies from the
        # successor.
        # The result False means that the fencing token is outdated. `_fail(None)` then redirects the open calls.
        if stored.cancelled() or error is not None or not stored.result():
            self._fail(error)
            return
        self._committing = None
        for turn, outcome in self._in_commit:
            self._reply(turn, outcome)
        self._in_commit.clear()
        self._commit()
        self._report_size()

    def _report_size(self) -> None:
        """Report the actor's size in memory to the node's limits, if the actor can be evicted."""
        declared = self._host.declared
        if declared.is_saved and declared.idle_s is not None and self._leaving is None:
            self._host.peers.limits.on_resized(self, len(self.state) + self._replies.size)

    def _fail(self, error: BaseException | None) -> None:
        """End the activation. Its open calls get `error`, or a redirect if `error` is None."""
        if isinstance(error, Error):
            self._end_reply = error
        elif error is not None:
            _log.error("actor %s has failed", self.actor, exc_info=error)
            self._end_reply = Error(f"actor {self.actor} has failed: {redacted(repr(error))}")
        self.task.cancel()

    def _reply(self, turn: ActorTurn, outcome: bytes | BaseException) -> None:
        if isinstance(outcome, BaseException):
            _resolve(turn, outcome)
        else:
            _resolve(turn, CallOutcome(self._host.peers.node, outcome, turn.is_brief, turn.earlier))


def _resolve(turn: ActorTurn, reply: _Reply | BaseException) -> None:
    if not turn.answer.done():
        if isinstance(reply, BaseException):
            turn.answer.set_exception(reply)
        else:
            turn.answer.set_result(reply)


async def _confirm(submissions: Submissions) -> None:
    submissions.has_ended = True
    if submissions.unstored:
        await asyncio.sleep(0)  # a plain method has no task yet, in which it could wait
        await submissions.confirm()


def _first_mark(alarm: ActorAlarm) -> int:
    """Return an alarm's time as a number. It identifies the alarm, so a mark keeps it when the time changes."""
    return int.from_bytes(struct.pack(">d", alarm.at))


def _outbox_bytes(commit: CommitActor) -> int:
    """Return the bytes of a commit's outbox entries."""
    return sum(len(entry[2]) for entry in commit.outbox)
