"""The store of one partition's actors, on its leader: each actor's holder, saved state, kept replies and alarms.

    a/ACTOR          the record            r/ACTOR ID      a kept reply
    s/ACTOR          the state             d/TIME/ACTOR    an alarm is due, or replies expire
    n/ACTOR          its type notes        f/ACTOR         an alarm has failed

ACTOR is `CLASS/KEY`, and U+0001 precedes ID.

Invariant: only an actor's current holder can commit. Each grant has a new fencing token, and each commit must carry it.
A request is checked and written without an `await` in between, so no grant can slip between the check and the write.

Invariant: an actor's *due rows* (`d/`) are exactly `_due_rows` of its record: one for its earliest alarm, and one for
`sweep_at`. Before changing either, take `due_before`, and pass it to `_save`, which writes the difference.

`AlarmScheduler` passes each due row to `_on_due`. For an alarm, the store only wakes the actor, and the holder's commit
then replaces the row. A row that is left is retried. For `sweep_at`, the store itself deletes the expired replies.
"""

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Any, Final

import msgspec

from fdn.errors import Error, NotFound, Overloaded
from fdn.scopes.background import start_task
from fdn.services.actors.alarm_scheduler import RETRY_S, AlarmScheduler, actor_of, due_row
from fdn.services.actors.call_deduplication import renewed
from fdn.services.actors.messages import (
    ActorGrant,
    ActorRecord,
    ActorRedirect,
    ActorStoreRequest,
    ClaimActor,
    CommitActor,
    CommitActors,
    InspectActor,
    KeptReply,
    ScanActors,
    ScanStates,
    TaskKey,
)
from fdn.services.partitions.tenant import OutboxEntry, Table

__all__ = ("ActorStore",)

_PAGE_BYTES: Final = 2**20
_log = logging.getLogger(__name__)
_encode = msgspec.msgpack.Encoder().encode
_decode_request = msgspec.msgpack.Decoder(ActorStoreRequest).decode
_decode_commit = msgspec.msgpack.Decoder(CommitActor).decode
_decode_record = msgspec.msgpack.Decoder(ActorRecord).decode
_decode_reply = msgspec.msgpack.Decoder(KeptReply).decode
# The highest code point. Appended to a prefix, it gives the upper bound of a prefix scan.
_LAST: Final = "\U0010ffff"
_REPLIES_MAX: Final = 100_000  # above the largest allowed `actors.replies_max`
_FAILING_MAX: Final = 256
_STILL_DUE_S: Final = 0.01  # the retry delay for an alarm that is still due after a wake-up
_REVIEW_S: Final = 60.0  # between two checks of the replies that one actor keeps for tasks
_KEPT_S_MAX: Final = 120.0  # the longest time for which a due alarm keeps its actor on an unresponsive holder
# The new value of each row; None deletes the row.
_Changes = dict[str, bytes | None]


class ActorStore:
    """The tenant `actors` of one partition: the feature that owns a table in it. It exists for one leadership.

    Args:
        table: The tenant's rows.
        wall: Returns the seconds since 1970.
        serves: Returns whether a node id offers an actor class, and is not suspect. The token makes a wrong suspicion
            harmless, so a claim need not wait until a frozen holder is declared dead.
        wake: Runs the due alarms of an actor on its holder.
        live_tasks: Returns those of the given tasks that may run again.
        check: Takes a node id, an action and a subject, and raises `Denied` if the node lacks that permission.

    Attributes:
        failing: The last error of an alarm whose method has raised, by actor.
    """

    def __init__(
        self,
        table: Table,
        wall: Callable[[], float],
        serves: Callable[[str, str], bool],
        wake: Callable[[str], Awaitable[None]],
        live_tasks: Callable[[Collection[TaskKey]], Awaitable[set[TaskKey]]],
        check: Callable[[str, str, str], None] = lambda node, act, subject: None,
    ) -> None:
        self._table, self._wall, self._serves, self._wake, self._check = table, wall, serves, wake, check
        self._live_tasks = live_tasks
        self._reviews: dict[str, asyncio.Task[None]] = {}
        self._loop = asyncio.get_running_loop()
        self._alive: frozenset[str] = frozenset()
        # The second half of each fencing token. The first half is the table's epoch.
        self._grants = itertools.count(1)
        # By actor: the task that runs its due alarms. `_reviews` likewise holds the tasks of `_review`.
        self._waking: dict[str, asyncio.Task[None]] = {}
        self._due = AlarmScheduler(table, wall, self._on_due)
        self._overdue: dict[str, tuple[str, float]] = {}
        self.failing: dict[str, str] = {}
        self._load_failures()
        self.poll_at(0.0)

    @property
    def overdue(self) -> dict[str, tuple[str, float]]:
        """For each actor class whose last wake-up has failed: the reason, and the time of the first failure."""
        self._overdue = {kind: it for kind, it in self._overdue.items() if kind in self._due}
        return self._overdue

    def on_members(self, alive: frozenset[str]) -> None:
        """Store the ids of the living nodes. The next claim frees an actor whose holder is not among them."""
        self._alive = alive

    def holders(self) -> tuple[str, ...]:
        """Return no node: a holder that is wrongly declared dead has an old token, and can commit nothing."""
        return ()

    def close(self) -> None:
        """End the timers, because the leadership has ended."""
        self._due.close()
        for each in (*self._waking.values(), *self._reviews.values()):
            each.cancel()

    async def handle_request(self, sender: str, request: bytes) -> bytes:
        """Handle a member's request. Reply only when a majority has stored everything that the reply reveals."""
        changes: _Changes = {}
        outbox: list[OutboxEntry] = []
        result: Any
        match message := _decode_request(request):
            case CommitActor():
                result = self._commit(sender, message, changes, outbox)
            case CommitActors(commits):
                result = [self._commit_one(sender, _decode_commit(it), changes, outbox) for it in commits]
            case ClaimActor():
                result = self._claim(sender, message, changes)
            case ScanActors(prefix, limit):
                self._check(sender, "admin", "actors.ls")
                rows = self._table.scan(f"a/{prefix}", f"a/{prefix}{_LAST}", limit)
                result = {key[2:]: self._for_display(_decode_record(value)) for key, value in rows}
            case ScanStates(name, after, has_alarms):
                self._check(sender, "read", f"fdn.actors/{name}/>")
                result = self._states(name, after, has_alarms)
            case InspectActor(actor):
                self._check(sender, "read", f"fdn.actors/{actor}")
                record = self._record(actor)
                result = record and self._grant(actor, self._for_display(record), {})
        await self._table.write(changes, outbox)
        return _encode(result)

    def _states(self, name: str, after: str, has_alarms: bool) -> list[tuple[object, ...]]:
        """Return one page for `ScanStates`."""
        page, size, prefix = list[tuple[object, ...]](), 0, f"a/{name}/"
        for row, value in self._table.scan(prefix + after, prefix + _LAST, 500):
            # The scan includes its start, which is the last row of the previous page.
            if row != prefix + after and size < _PAGE_BYTES:
                state = self._table.get(f"s/{row[2:]}") or b""
                record = _decode_record(value)
                # two further columns, with the alarms and their parameter lists, if `has_alarms`, otherwise none
                stored = record.alarms.values()
                alarms = [[(it.method, it.args) for it in stored], [it.parameters for it in stored]] * has_alarms
                page.append((row.removeprefix(prefix), record.version, state, *alarms))
                size += len(state) + len(value)
        return page

    # -- grants and commits

    def _claim(self, sender: str, claim: ClaimActor, changes: _Changes) -> ActorGrant | ActorRedirect:
        """Grant an actor to the sender, or redirect if the actor has a live holder or the sender cannot take it."""
        actor, kind = claim.actor, claim.actor.partition("/")[0]
        self._check(sender, "serve", kind)
        record = self._record(actor) or ActorRecord()
        holder = record.holder
        if holder != sender and holder in self._alive and self._serves(holder, kind):
            return ActorRedirect(holder)
        # The holder does not respond, but may keep the actor for now; see `_keep_holder`.
        if holder not in ("", sender) and record.kept_until and 0 < record.kept_until - self._wall() <= _KEPT_S_MAX:
            return ActorRedirect(holder)
        due_before = _due_rows(actor, record)
        if claim.declines or claim.version < record.version:
            if holder == sender:
                self._set_holder(record, "")
                self._save(actor, record, due_before, changes)
            return ActorRedirect(version=record.version)
        # A pin ends when another node takes the actor.
        record.is_pinned &= holder == sender
        self._set_holder(record, sender)
        self._save(actor, record, due_before, changes)
        return self._grant(actor, record, self._replies(actor) if record.sweep_at else {})

    def _grant(self, actor: str, record: ActorRecord, replies: dict[str, KeptReply]) -> ActorGrant:
        state = self._table.get(f"s/{actor}") or b""
        return ActorGrant(record, state, replies, (state and self._table.get(f"n/{actor}")) or b"")

    def _commit(self, sender: str, commit: CommitActor, changes: _Changes, outbox: list[OutboxEntry]) -> bool:
        """Add a commit to `changes` and `outbox`. Return False if its token is outdated.

        A duplicate of an applied commit changes nothing, and returns True.
        """
        actor, record = commit.actor, self._record(commit.actor)
        if record is None or (record.holder, record.token) != (sender, commit.token):
            if record is not None and commit.alarms is not None:
                self._keep_holder(actor, record, changes)
            return False
        if commit.number <= record.number:
            return True
        # `refusal` is set while disks are full or far behind. A commit then passes only if it adds no state bytes and
        # no outbox entry.
        if self._table.refusal is not None and (commit.outbox or len(commit.state or b"") > record.state_bytes):
            raise self._table.refusal
        # The common case: `sweep_at` is set already, and the alarms stay. So no due row changes.
        keeps_due_rows = record.sweep_at and commit.alarms is None
        due_before = None if keeps_due_rows else _due_rows(actor, record)
        record.number = commit.number
        if commit.state is not None:
            changes[f"s/{actor}"] = commit.state or None
            record.version, record.state_bytes = commit.version if commit.state else 0, len(commit.state)
        if commit.notes is not None:
            changes[f"n/{actor}"] = commit.notes or None
        if commit.alarms is not None:
            record.alarms, record.kept_until = commit.alarms, 0.0
            changes |= self._note_failures(actor, record)
        for call_id, reply in commit.replies.items():
            changes[f"r/{actor}\1{call_id}"] = None if reply is None else _encode(reply)
            if reply and not record.sweep_at:
                record.sweep_at = reply.expires_at
        if commit.successor is not None:
            self._set_holder(record, commit.successor)
            record.is_pinned = commit.pins
        outbox += itertools.starmap(OutboxEntry, commit.outbox)
        if due_before is None:
            changes[f"a/{actor}"] = _encode(record)
        else:
            self._save(actor, record, due_before, changes)
        return True

    def _keep_holder(self, actor: str, record: ActorRecord, changes: _Changes) -> None:
        """Let the current holder keep an actor for a while, even if it stops responding.

        A late commit shows that a former holder had only paused. If a due alarm caused that pause, passing the actor on
        would pause one node after another.
        """
        now = self._wall()
        if (late_s := now - min((it.at for it in record.alarms.values()), default=now)) > 0:
            record.kept_until = now + min(2 * late_s, _KEPT_S_MAX)
            changes[f"a/{actor}"] = _encode(record)

    def _commit_one(
        self, sender: str, commit: CommitActor, changes: _Changes, outbox: list[OutboxEntry]
    ) -> bool | None:
        """Apply one commit of a batch, or return None if it is refused.

        A refusal comes before the commit's first change, so it does not affect the other commits.
        """
        try:
            return self._commit(sender, commit, changes, outbox)
        except Error:
            return None

    def _set_holder(self, record: ActorRecord, node: str) -> None:
        """Make `node` the holder, or nobody if it is empty, with a new fencing token."""
        record.holder, record.token, record.number = node, (self._table.epoch, next(self._grants)), 0

    def _record(self, actor: str) -> ActorRecord | None:
        row = self._table.get(f"a/{actor}")
        return None if row is None else _decode_record(row)

    def _for_display(self, record: ActorRecord) -> ActorRecord:
        """Return a record for display, in which a dead holder counts as none."""
        return record if record.holder in self._alive else msgspec.structs.replace(record, holder="")

    def _replies(self, actor: str) -> dict[str, KeptReply]:
        start = f"r/{actor}\1"
        # U+0002 follows the separator U+0001, so the range holds exactly this actor's replies.
        rows = self._table.scan(start, f"r/{actor}\2", _REPLIES_MAX)
        return {key[len(start) :]: _decode_reply(value) for key, value in rows}

    def _save(self, actor: str, record: ActorRecord, due_before: dict[str, float], changes: _Changes) -> None:
        """Add a record and its changed due rows to `changes`. A record with no holder, state or due row is deleted."""
        due = _due_rows(actor, record)
        changes[f"a/{actor}"] = _encode(record) if record.holder or record.state_bytes or due else None
        changes.update(dict.fromkeys(due_before.keys() - due.keys()))
        for row in sorted(due.keys() - due_before.keys()):
            changes[row] = b"1"
            self._due.add(row, due[row])

    # -- alarms and expiry

    def poll_at(self, at: float) -> None:
        """Schedule a poll for due rows at the wall time `at`, unless an earlier poll is scheduled."""
        self._due.poll_at(at)

    def idle_s(self) -> float:
        """Return the seconds until the next due row; 0 while an alarm runs."""
        return 0.0 if self._waking else max(0.0, self._due.due_at - self._wall())

    def _on_due(self, row: str, now: float) -> None:
        if (record := self._record(actor := actor_of(row))) is None:
            return
        if 0 < record.sweep_at <= now:
            self._sweep(row, record, now)
        if actor in self._waking or row not in _due_rows(actor, record):
            return
        if any(alarm.at <= now for alarm in record.alarms.values()):
            self._due.begin(row)
            self._waking[actor] = start_task(self._fire_alarms(row), self._loop, name="fdn-actor-alarm")
        else:  # not due yet, because of rounding
            self._due.retry(row, _STILL_DUE_S)

    def _sweep(self, row: str, record: ActorRecord, now: float) -> None:
        """Delete the replies that have expired, review those that are kept for a task, and plan the next sweep.

        Ordinary replies need one sweep, when the last of them has expired. A task's reply needs one at its own expiry,
        but at least `_REVIEW_S` from now. The earliest of these times becomes `sweep_at`.
        """
        actor = actor_of(row)
        due_before, replies = _due_rows(actor, record), self._replies(actor)
        expired = {f"r/{actor}\1{key}": it for key, it in replies.items() if it.expires_at <= now}
        changes: _Changes = {row: None for row, it in expired.items() if it.task is None}
        times = [max(it.expires_at, now + _REVIEW_S) for it in replies.values() if it.task]
        if others := [it.expires_at for it in replies.values() if it.task is None and it.expires_at > now]:
            times.append(max(others))
        record.sweep_at = min(times, default=0.0)
        self._save(actor, record, due_before, changes)
        self._table.write(changes)
        if (due := {row: it for row, it in expired.items() if it.task}) and actor not in self._reviews:
            self._due.begin(row)
            self._reviews[actor] = start_task(self._review(row, due), self._loop, name="fdn-actor-replies")

    async def _review(self, due_at_row: str, due: dict[str, KeptReply]) -> None:
        """Renew the expired replies whose tasks still live, and delete the others."""
        try:
            living = await self._live_tasks({it.task for it in due.values() if it.task})
        finally:
            del self._reviews[actor_of(due_at_row)]
            self._due.end(due_at_row)
        # Skip the rows that a commit has changed during the lookup.
        now, same = self._wall(), {row: it for row, it in due.items() if self._table.get(row) == _encode(it)}
        self._table.write({row: _encode(renewed(it, now)) if it.task in living else None for row, it in same.items()})

    async def _fire_alarms(self, row: str) -> None:
        """Run an actor's due alarms on its holder, and schedule a retry for whatever is still due."""
        actor, failure = actor_of(row), None
        kind = actor.partition("/")[0]
        try:
            await self._wake(actor)
        except Error as error:
            failure = error
            self._overdue[kind] = error.message, self.overdue.get(kind, ("", self._wall()))[1]
            _log.debug("the alarm of actor %s waits: %s", actor, error)
        else:
            self._overdue.pop(kind, None)
        finally:
            del self._waking[actor]
            self._due.end(row, is_served=not isinstance(failure, NotFound | Overloaded))
        for left in _due_rows(actor, self._record(actor) or ActorRecord()):
            self._due.retry(left, _STILL_DUE_S if failure is None else RETRY_S)

    def _note_failures(self, actor: str, record: ActorRecord) -> _Changes:
        """Update `failing`, and return the change of the `f/` row, from which the next leader rebuilds it."""
        was_failing = self.failing.pop(actor, None) is not None
        for name, alarm in record.alarms.items():
            if alarm.failures and len(self.failing) < _FAILING_MAX:
                self.failing[actor] = f"{name}: {alarm.error}"
        return {} if was_failing == (actor in self.failing) else {f"f/{actor}": None if was_failing else b"1"}

    def _load_failures(self) -> None:
        # "0" follows "/" in ASCII, so this scans all `f/` rows. A row whose actor has no failing alarm is deleted.
        for row, _ in self._table.scan("f/", "f0", _FAILING_MAX):
            if not self._note_failures(row[2:], self._record(row[2:]) or ActorRecord()):
                self._table.write({row: None})


def _due_rows(actor: str, record: ActorRecord) -> dict[str, float]:
    """Return the keys of an actor's due rows, each with its time."""
    times = [record.sweep_at] if record.sweep_at else []
    if record.alarms:
        times.append(min(alarm.at for alarm in record.alarms.values()))
    return {due_row(actor, at): at for at in times}
