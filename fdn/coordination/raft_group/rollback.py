"""Detects a member whose data directory was rolled back, and keeps it out of elections until it has caught up.

Raft assumes that a disk never forgets. A restored backup is consistent in itself, so only other members can notice it.
The holders of the log therefore share and store two facts about each holder: how often it has started with its log,
and the last committed entry that it acknowledged. A starting member asks for these facts before it votes.

A rolled-back member votes again after a linearizable read, which proves that it holds every committed entry.
"""

import asyncio
import contextlib
import errno
import logging
import math
from collections.abc import Callable
from typing import Annotated, Final

import msgspec

from fdn.background import start_task, stop_task
from fdn.consensus.identity import NodeId
from fdn.consensus.raft import RaftRole
from fdn.consensus.raft.messages import NUMBER_MAX
from fdn.consensus.storage.files import replace_file, verified, with_checksum
from fdn.coordination.raft_group.group import Group
from fdn.coordination.raft_group.lazy_consensus import LazyConsensus
from fdn.repetition import any_error, repeat
from fdn.runtime.membership.identity import ACKNOWLEDGED_FILE
from fdn.transports.offload import offload
from fdn.values.entropy import wall_ms

__all__ = ("ACKNOWLEDGED", "RollbackGuard")

_log = logging.getLogger("fdn.coordination.rollback")
ACKNOWLEDGED: Final = "fdn.acknowledged"
_TICK_S: Final = 1.0  # changed facts are shared and stored at this interval
_PATIENCE_ELECTIONS: Final = 4  # election timeouts for which a starting member waits for silent holders
_CONFIRM_S: Final = 5.0

_Number = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]


class _Reached(msgspec.Struct, frozen=True, array_like=True):
    """How far one holder is known to have come. Its fields only grow."""

    starts: _Number = 0
    entry: tuple[_Number, _Number] = (0, 0)  # term and index
    led_alone_at: _Number = 0  # Unix milliseconds, on the holder's own clock


class _Exchange(msgspec.Struct, frozen=True, array_like=True):
    reached: dict[str, _Reached]
    wants_answer: bool
    last_entry: tuple[_Number, _Number]  # of the sender's log
    is_rolled_back: bool
    halves: tuple[tuple[str, ...], ...] = ()  # the voters that the sender's log names


class _Saved(msgspec.Struct, frozen=True):
    starts: _Number | None  # of this directory; None while unknown, as after an upgrade
    reached: dict[str, _Reached]
    format: Annotated[int, msgspec.Meta(le=1)] = 1
    has_forked: bool = False
    alone_since: tuple[_Number, _Number] | None = None
    led_alone_at: _Number = 0


class RollbackGuard:
    """Sets `Group.electable` for one holder of the log. It belongs to the control plane's loop.

    Args:
        consensus: Knows the members and the data directory.
        group: This member's log.
        send: Sends a peer, protocol and body; returns whether a link took the message.
        is_witness: Whether this member holds no data. A witness cannot catch up, so it is not judged.
        on_changed: Called when `evidence` has changed.

    Attributes:
        evidence: Why this member counts as rolled back; empty if it does not.
    """

    def __init__(
        self,
        consensus: LazyConsensus,
        group: Group,
        loop: asyncio.AbstractEventLoop,
        send: Callable[[str, str, bytes], bool],
        is_witness: Callable[[], bool],
        on_changed: Callable[[], None],
    ) -> None:
        self._consensus = consensus
        self._group = group
        self._loop = loop
        self._send = send
        self._is_witness = is_witness
        self._on_changed = on_changed
        self._me = consensus.identity.node
        self._file = None if consensus.identity.folder is None else consensus.identity.folder / ACKNOWLEDGED_FILE
        self._starts: int | None = None
        self._reached: dict[str, _Reached] = {}
        self._shared: dict[str, _Reached] = {}
        self._saved = _Saved(None, {})
        self._answers: dict[str, _Exchange] = {}
        self._asked_at: dict[str, float] = {}
        self._waits_until = math.inf
        self._lost_entry = (0, 0)  # acknowledged here, and missing in the whole group
        self._has_forked = False
        self._alone_since: tuple[int, int] | None = None  # after this entry, the log has named no other voter
        self._led_alone_at = 0  # shared only after the admission, so that a fork cannot vouch for itself
        self._saving: asyncio.Task[None] | None = None
        self._catching_up: asyncio.Task[None] | None = None
        self._timer = loop.call_later(_TICK_S, self._tick)
        self.evidence = ""

    def start(self, *, is_new: bool) -> None:
        """Load the stored facts and begin to ask. `is_new` says that the log was just created."""
        if self._file is None:
            return  # without a data directory, every start is a new member
        with contextlib.suppress(OSError, ValueError):  # the other holders know the same facts
            self._saved = msgspec.json.decode(verified(self._file.read_bytes()), type=_Saved)
        self._starts = 0 if is_new else self._saved.starts
        self._group.electable = ()
        self._group.may_lead_alone = self._may_lead_alone
        self._has_forked = self._saved.has_forked
        self._led_alone_at = self._saved.led_alone_at
        if self._has_forked:
            self._loop.call_soon(self._group.give_up)  # the group has not started yet
        if self._group.is_only_voter and not is_new:
            self._alone_since = self._saved.alone_since or self._group.last_entry
        self._merge(self._saved.reached)
        self.ask()

    async def close(self) -> None:
        """Store the newest facts and stop. Idempotent."""
        self._timer.cancel()
        await stop_task(self._catching_up)
        self._sample()
        self._save_soon()
        if self._saving is not None:
            await self._saving
        self._file = None

    def on_message(self, sender: str, body: msgspec.Raw | bytearray) -> None:
        """Take a message of the protocol `ACKNOWLEDGED`.

        Raises:
            ValueError: The message is malformed.
        """
        message = msgspec.msgpack.decode(body, type=_Exchange)
        if self._shows_fork(sender, message):
            self._has_forked = True
            self._group.give_up()
        self._sample()
        self._merge(message.reached)
        self._save_soon()
        if message.wants_answer:
            self._tell(sender, wants_answer=False)
        if message.is_rolled_back and self._group.known_leader == self._me:
            self._group.lost(NodeId(sender))  # makes the leader look for the end of that log again
        if self._group.electable is not None:
            self._answers[sender] = message
            self.ask(sender)

    def ask(self, contact: str = "") -> None:
        """Ask the holders that have not answered, and let this member vote once none is left.

        Args:
            contact: A holder that has just sent a message. The wait for silent holders begins with the first contact.
        """
        if self._group.electable is None:
            return
        if self.evidence:
            self._group.electable = self._last_resort()
            return
        now, settings = self._loop.time(), self._consensus.settings.consensus
        if contact:
            self._waits_until = min(self._waits_until, now + _PATIENCE_ELECTIONS * settings.election_timeout_s)
        silent = [node for node in self._holders(contact) if node not in self._answers]
        if now >= self._waits_until or (self._answers and not silent):
            self._admit()
            return
        for node in silent:
            is_due = now - self._asked_at.get(node, -math.inf) >= settings.heartbeat_interval_s
            if is_due and self._tell(node, wants_answer=True):
                self._asked_at[node] = now

    def on_elected(self) -> None:
        """Store the time of an election that no other holder has seen. It tells a forked log from an old one."""
        if self._alone_since is not None:
            self._led_alone_at = max(self._led_alone_at + 1, wall_ms())
            self._save_soon()

    def share(self) -> None:
        """Store the facts that have changed. The leader also sends them to the other holders."""
        self._sample()
        if self._reached != self._shared and self._group.known_leader == self._me:
            self._tell_all()
        self._save_soon()

    def _tick(self) -> None:
        self._timer = self._loop.call_later(_TICK_S, self._tick)
        self.share()
        if self.evidence:
            self._tell_all()

    # -- the verdict

    def _judge(self, mine: _Reached) -> None:
        if self.evidence or self._has_forked or self._is_witness() or self._timer.cancelled():
            return
        if mine.entry > self._lost_entry and not self._group.holds(*mine.entry):
            self.evidence = f"it lacks entry {mine.entry[1]}, which it had acknowledged"
        elif self._starts is not None and mine.starts > self._starts:
            self.evidence = f"it dates from start {self._starts}, and other members have seen start {mine.starts}"
        else:
            return
        self._group.electable = ()
        self._catching_up = start_task(self._catch_up(mine.entry), self._loop)
        self._on_changed()

    async def _catch_up(self, entry: tuple[int, int]) -> None:
        self._tell_all()
        pause_s = self._consensus.settings.consensus.election_timeout_s
        await repeat(lambda: self._group.confirm(_CONFIRM_S), pause_s, when=any_error)
        if not self._group.holds(*entry):
            self._lost_entry = entry
            _log.error("acknowledged writes are lost: the leader's log lacks entry %d of term %d", entry[1], entry[0])
        self.evidence = ""
        if self._answers or not self._group.is_only_voter:  # a read from itself proves nothing
            self._admit()
        self._on_changed()

    def _last_resort(self) -> tuple[str, ...]:
        """The voters with the newest log, if all voters have answered and the intact ones are no majority.

        Waiting cannot bring a newer log then, as after a restore of the whole cluster.
        The newest log says who the voters are.
        """
        logs = [(it.last_entry, it.halves) for it in self._answers.values() if it.halves]
        _, halves = max([*logs, (self._group.last_entry, self._group.configuration.halves)])
        others = {node for half in halves for node in half} - {self._me}
        if not others or not others <= self._answers.keys():
            return ()
        intact = {node for node in others if not self._answers[node].is_rolled_back}
        if all(2 * len(intact.intersection(half)) > len(half) for half in halves):
            return ()
        ends: dict[str, tuple[int, int]] = {node: self._answers[node].last_entry for node in sorted(others)}
        ends[self._me] = self._group.last_entry
        return tuple(node for node, end in ends.items() if end == max(ends.values()))

    def _may_lead_alone(self) -> bool:
        """Whether no running holder knows of further voters. The only voter needs no vote, so `electable` misses it."""
        voters = self._running_voters()
        if self.evidence:
            return not voters and not any(map(self._names_others, self._answers.values()))
        for node in voters:
            self.ask(node)
        return not voters

    def _shows_fork(self, sender: str, message: _Exchange) -> bool:
        """Whether this member has led alone on a log that predates the other voters. No leader can mend that log."""
        group = self._group
        if not group.is_only_voter or not (self._names_others(message) or sender in self._running_voters()):
            return False
        known = message.reached.get(self._me, _Reached())
        if self._has_missed_voters(message) and self._led_alone_at > known.led_alone_at:
            return True
        missing = [it.entry for it in message.reached.values() if any(it.entry) and not group.holds(*it.entry)]
        status = group.status()
        if status.role is RaftRole.FOLLOWER:
            return any(entry < group.last_entry for entry in missing)
        # Both sides may have begun the same term, and then their entries look alike.
        is_first_contact = group.electable is not None and sender not in self._answers
        return bool(missing) or (is_first_contact and message.last_entry[0] >= status.term)

    def _has_missed_voters(self, message: _Exchange) -> bool:
        """Whether the sender's log has gained voters where this log has none. An unfinished change proves nothing."""
        is_finished = self._names_others(message) and (self._me,) not in message.halves
        return is_finished and self._alone_since is not None and message.last_entry > self._alone_since

    def _names_others(self, message: _Exchange) -> bool:
        return any(node != self._me for half in message.halves for node in half)

    def _running_voters(self) -> list[str]:
        roles = {it.node: it.standing.role for it in self._consensus.members.values() if it.standing is not None}
        return [node for node in self._holders() if roles.get(node) in ("leader", "voter")]

    def _admit(self) -> None:
        self._group.electable = None
        self._alone_since = None
        self._answers.clear()
        self._starts = max(self._starts or 0, self._reached.get(self._me, _Reached()).starts) + 1
        self._merge({self._me: _Reached(led_alone_at=self._led_alone_at)})
        self._save_soon()

    # -- the facts

    def _holders(self, contact: str = "") -> list[str]:
        """The other holders that may be running. An old log may not name them all, so their records count too."""
        members = self._consensus.members.values()
        holders = {it.node for it in members if it.standing is not None and it.standing.role}
        gone = {it.node for it in members if it.status in ("dead", "left")}
        return sorted(
            {*holders, *self._group.configuration.members, contact} - {*gone, *self._consensus.foreign, self._me, ""}
        )

    def _sample(self) -> None:
        if not self._group.is_only_voter:
            self._alone_since = None
        self._merge({node: _Reached(entry=entry) for node, entry in self._group.acknowledged().items()})

    def _merge(self, reached: dict[str, _Reached]) -> None:
        merged = {}
        for node in sorted({*self._group.configuration.members, self._me}):
            known, told = self._reached.get(node, _Reached()), reached.get(node, _Reached())
            merged[node] = _Reached(
                max(known.starts, told.starts), max(known.entry, told.entry), max(known.led_alone_at, told.led_alone_at)
            )
            if node == self._me:
                self._judge(known)
                self._judge(told)
        self._reached = merged

    def _tell(self, node: str, *, wants_answer: bool) -> bool:
        end = (0, 0) if self._has_forked else self._group.last_entry  # a forked log is never the newest
        message = _Exchange(self._reached, wants_answer, end, bool(self.evidence), self._group.configuration.halves)
        return self._send(node, ACKNOWLEDGED, msgspec.msgpack.encode(message))

    def _tell_all(self) -> None:
        self._shared = self._reached
        for node in self._holders():
            self._tell(node, wants_answer=bool(self.evidence))

    def _to_save(self) -> _Saved:
        return _Saved(
            self._starts,
            self._reached,
            has_forked=self._has_forked,
            alone_since=self._alone_since,
            led_alone_at=self._led_alone_at,
        )

    def _save_soon(self) -> None:
        is_idle = self._saving is None or self._saving.done()
        if is_idle and self._file is not None and self._saved != self._to_save():
            self._saving = start_task(self._save(), self._loop)

    async def _save(self) -> None:
        while self._file is not None and (saved := self._to_save()) != self._saved:
            try:
                await offload(replace_file, self._file, with_checksum(msgspec.json.encode(saved)))
            except OSError as error:  # the next tick tries again
                remedy = "check that data_dir exists and has room"
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    remedy = "close descriptors, or raise their limit"
                why = f"{self._file} cannot be written: {error.strerror}; {remedy}"
                self._consensus.report("acknowledged", why)
                return
            self._consensus.report("acknowledged", "")
            self._saved = saved
            # Only a stored count is announced: otherwise a crash would look like a rollback.
            if saved.starts is not None and saved.starts > self._reached[self._me].starts:
                self._merge({self._me: _Reached(saved.starts)})
                self._tell_all()
