"""Finds the waiters whose owners are disconnected or dead, so that wait queues skip them.

A lease outlives its owner by up to one TTL, so it proves no presence. But each waiter long-polls the leader through a
node: its own, or that of its client. A waiter is *absent* when each such node has died, restarted, or reported that the
client has disconnected. The next poll or lease renewal makes the waiter present again.

Only the leader has this evidence. It appends its verdict to the log, so that the state machine stays deterministic. A
new leader has no evidence about the waiters that it *inherits*, and takes those that do not poll for absent.

A mistaken verdict only delays a barrier, but costs any other waiter its turn. So a barrier needs less evidence.
"""

import asyncio
import functools
from collections.abc import Collection, Mapping
from typing import Final, TypeAlias

from fdn.consensus.claims import ClaimKind
from fdn.consensus.claims.wait_queue import ClaimQueue
from fdn.consensus.machine import SetAbsentWaiters, encode_command
from fdn.coordination.raft_group.raft_driver import RaftDriver
from fdn.coordination.requests.messages import WaitQueueRequest
from fdn.errors import Error
from fdn.runtime.membership.view import Member
from fdn.scopes.background import cancel

__all__ = ("WaiterPresence",)

_INHERITED_GRACE_S: Final = 3.0  # the time for the polls to reach a new leader
_REFUSED_BACKOFF_S: Final = 0.1
_QueueKey: TypeAlias = tuple[ClaimKind, str]


class WaiterPresence:
    """The evidence about the waiters of one log. It belongs to the control plane's loop."""

    def __init__(self, group: RaftDriver, loop: asyncio.AbstractEventLoop) -> None:
        self._group = group
        self._table = group.machine.wait_queues
        self._loop = loop
        self._members: Mapping[str, Member] = {}
        # By claim number: the nodes through which the waiter polls, with their boot generations.
        self._pollers: dict[int, dict[str, int]] = {}
        self._term = 0  # the term in which this node leads; 0 otherwise
        self._inherited_max = 0  # the highest claim number that an earlier leader may have given
        self._grace: asyncio.TimerHandle | None = None
        self._due: dict[_QueueKey, None] = {}  # the wait queues whose verdict may have changed
        self._proposed: dict[_QueueKey, list[int]] = {}  # the newest verdicts that are not applied yet
        self._absent_by_session: dict[int, dict[int, _QueueKey]] = {}  # then by claim number
        self._session_of: dict[int, int] = {}  # by the number of a claim in `_absent_by_session`
        self._is_closed = False

    def on_cluster(self, members: Mapping[str, Member]) -> None:
        """Review all waiters after a change of the members or of the leader."""
        group = self._group
        self._members = members
        if not group.is_leader:
            self._term = 0
            if group.known_leader is not None:  # the polls move to that leader
                self._pollers.clear()
                self._absent_by_session.clear()
                self._session_of.clear()
        elif self._term != group.term and not self._is_closed:
            self._term = group.term
            self._inherited_max = group.status().last_index + group.machine.skipped
            cancel(self._grace)
            self._grace = self._loop.call_later(_INHERITED_GRACE_S, self._end_grace)
        self._review_all()

    def on_poll(self, node: str, poll: WaitQueueRequest) -> None:
        """Note that a waiter polls through a node, or that its client has disconnected from that node."""
        key = poll.kind, poll.name
        queue = self._table.get(*key)
        if queue is None or (claim := queue.find(poll.number)) is None or claim.token:
            return
        if poll.is_absent:
            self._pollers.setdefault(claim.number, {}).pop(node, None)
        else:
            self._note_poller(claim.number, node)
        if key in self._proposed or poll.is_absent != (claim.number in queue.absent):
            self._review(key)

    def on_renewal(self, node: str, handle: int) -> None:
        """Make the absent waiters of a renewed session present. A client in another language may never poll."""
        if self._absent_by_session and (session := self._group.machine.sessions.by_handle(handle)) is not None:
            for number, key in self._absent_by_session.get(session.number, {}).items():
                self._note_poller(number, node)
                self._review(key)

    def on_queue_changed(self, queue: ClaimQueue, settled: Collection[int]) -> None:
        """Forget the claims that have stopped waiting, and review the waiters that a new leader has just applied."""
        for number in settled:
            self._pollers.pop(number, None)
            self._forget_absence(number)
        if queue.changed <= self._inherited_max:
            self._review((queue.kind, queue.name))

    def propose_changes(self) -> None:
        """Append each verdict that has changed to the log."""
        if not self._due:
            return
        due, self._due = self._due, {}
        if self._is_closed or self._group.is_stopped or not self._group.is_leader:
            return
        for key in due:
            if (queue := self._table.get(*key)) is None:
                continue
            absent = self._judge(queue)
            if absent != self._proposed.get(key, queue.absent):
                self._proposed[key] = absent
                command = encode_command(SetAbsentWaiters(*key, tuple(absent)))
                self._group.submit(command, functools.partial(self._on_outcome, key, absent))
        self._group.flush()

    def close(self) -> None:
        """Stop proposing."""
        self._is_closed = True
        cancel(self._grace)

    def _judge(self, queue: ClaimQueue) -> list[int]:
        """Return the sorted numbers of a queue's absent waiters, and remember their sessions."""
        is_barrier = queue.kind is ClaimKind.BARRIER
        living = ("alive",) if is_barrier else ("alive", "suspect")
        marked = set(queue.absent)
        absent = []
        for claim in queue.waiting:
            if (pollers := self._pollers.get(claim.number)) is not None:
                is_absent = not any(self._runs(node, generation, living) for node, generation in pollers.items())
            else:
                is_overdue = is_barrier or self._grace is None or claim.number in marked
                is_absent = is_overdue and claim.number <= self._inherited_max
            if is_absent:
                absent.append(claim.number)
                self._session_of[claim.number] = claim.session
                self._absent_by_session.setdefault(claim.session, {})[claim.number] = queue.kind, queue.name
            else:
                self._forget_absence(claim.number)
        return sorted(absent)

    def _runs(self, node: str, generation: int, living: Collection[str]) -> bool:
        member = self._members.get(node)
        return member is not None and member.status in living and member.generation == generation

    def _note_poller(self, number: int, node: str) -> None:
        if (member := self._members.get(node)) is not None:
            self._pollers.setdefault(number, {})[node] = member.generation

    def _forget_absence(self, number: int) -> None:
        if (session := self._session_of.pop(number, None)) is not None:
            del self._absent_by_session[session][number]
            if not self._absent_by_session[session]:
                del self._absent_by_session[session]

    def _on_outcome(self, key: _QueueKey, absent: list[int], outcome: object) -> None:
        if self._proposed.get(key) is absent:
            del self._proposed[key]
        if isinstance(outcome, Error) and not self._is_closed:
            self._loop.call_later(_REFUSED_BACKOFF_S, self._review, key)

    def _end_grace(self) -> None:
        self._grace = None
        self._review_all()

    def _review_all(self) -> None:
        for queue in self._table if self._term else ():
            if queue.waiting:
                self._review((queue.kind, queue.name))

    def _review(self, key: _QueueKey) -> None:
        if self._term:
            if not self._due:
                self._loop.call_soon(self.propose_changes)
            self._due[key] = None
