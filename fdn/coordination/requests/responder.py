"""The server side of consensus requests: it serves other nodes, and this one, from this node's Raft log.

Commands are proposed to Raft at once. Every other request runs in a task of its own, because it may wait for a quorum
or be a long poll. Replies are batched per requester.

A request's `about` is its kind: `COPY` is a local replica's catch-up request, and `LINE` is a request about a wait
queue. A *nonce* identifies the log's history at a revision, so that a watcher notices a restore from a backup.
"""

import asyncio
import collections
import contextlib
import itertools
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Final

import msgspec

from fdn.consensus.claims.wait_queue import ClaimQueue
from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import (
    Compacted,
    ExpireSessions,
    Get,
    KeyChange,
    OpenReserve,
    Result,
    SetAbsentWaiters,
    TxnResult,
    decode_command,
    encode_command,
)
from fdn.consensus.machine.commands import TruncatedEntries
from fdn.consensus.raft.interface import RaftRole
from fdn.coordination.key_value.change_feed import catch_up_page
from fdn.coordination.key_value.watch_cursor import UNREACHED
from fdn.coordination.key_value.watchers import Watchers
from fdn.coordination.locks.claim_waits import ClaimWaits
from fdn.coordination.locks.waiter_presence import WaiterPresence
from fdn.coordination.raft_group.raft_driver import RaftDriver
from fdn.coordination.requests.messages import (
    OTHER_HISTORY,
    CatchUpReply,
    CatchUpRequest,
    ConsensusReply,
    ConsensusRequest,
    ConsensusRequestKind,
    KeyWatchReply,
    KeyWatchRequest,
    WaitCondition,
    WaitQueueReply,
    WaitQueueRequest,
    WatchSet,
)
from fdn.errors import BadRequest, Error, NotLeader, Overloaded, to_wire
from fdn.scopes.background import TaskSet, cancel_all, start_task

__all__ = ("Responder", "first_changes")

# how long a read waits for a majority to confirm that this node's state is current
_CONFIRM_S: Final = 5.0
_WATCH_CONFIRM_S: Final = 0.5  # a watch's reply is due, and waits only this long for a majority
_WAIT_MAX_S: Final = 60.0  # the longest long poll; the requester then polls again
_WAITING_MAX: Final = 16_384  # watches and waiters in flight; as many further places are left to reads and renewals
_LONG_POLLS: Final = (ConsensusRequestKind.WATCH, ConsensusRequestKind.LINE)
_CHANGES_MAX: Final = 1000  # in one reply
# For the values in one reply, which must fit into a frame of 16 MiB together with its keys.
_CHANGES_BYTES_MAX: Final = 12 << 20
# conditions for which a stale state suffices
_STALE_OK_CONDITIONS: Final = frozenset({WaitCondition.HELD, WaitCondition.GONE, WaitCondition.LEFT})
# The tags of the commands that only the leader itself may propose.
_EXPIRES: Final = b"ExpireSessions"
_ABSENT: Final = b"Absent"
_RESERVE: Final = b"Reserve"
_HEAD_BYTES: Final = 32  # the prefix of a command that contains its tag, however it is encoded
_gets = msgspec.msgpack.Decoder(Get)
_numbers = msgspec.msgpack.Decoder(int)
_watches = msgspec.msgpack.Decoder(KeyWatchRequest)
_wait_queue_requests = msgspec.msgpack.Decoder(WaitQueueRequest)
_catch_up_requests = msgspec.msgpack.Decoder(CatchUpRequest)


class Responder:
    """Serves consensus requests from this node's log. It belongs to the control plane's loop.

    Args:
        node: This node, as errors name it.
        group: The local Raft member, with its log and state machine.
        send: Sends the replies of one pass of the loop to one node.
        cluster_id: The id of the cluster that the log belongs to.

    Attributes:
        presence: Finds the absent waiters. The owner passes it each change of the members and of the leader.
    """

    def __init__(
        self,
        node: str,
        group: RaftDriver,
        loop: asyncio.AbstractEventLoop,
        send: Callable[[str, list[ConsensusReply]], None],
        cluster_id: str,
    ) -> None:
        self._node = node
        # A recovery, whose id begins with 00, continues the history. Its leaders' nonces show a watch any loss.
        self._cluster_id = "" if cluster_id.startswith("00") else cluster_id
        self._group = group
        self._loop = loop
        self._send = send
        self._replies: dict[str, list[ConsensusReply]] = collections.defaultdict(list)
        self._tasks = TaskSet()
        self._watchers = Watchers(group.machine, loop)
        self._claim_waits = ClaimWaits(group.machine, loop)
        self.presence = WaiterPresence(group, loop)
        group.on_queue_changed = self._on_queue_changed

    def serve(self, requester: str, requests: Iterable[ConsensusRequest]) -> None:
        """Serve a batch of requests, and reply to each as soon as possible."""
        self.presence.propose_changes()  # first, so that no command of this batch admits a waiter that is absent
        if self._group.machine.wait_queues.needs_reserve:
            self._open_reserve()
        for request in requests:
            if request.about is ConsensusRequestKind.COMMAND:
                self._propose(requester, request)
            elif len(self._tasks) >= _WAITING_MAX * (1 if request.about in _LONG_POLLS else 2):
                self._reply(requester, request, Overloaded(f"{_WAITING_MAX} reads and watches wait here"))
            else:
                self._tasks.keep(start_task(self._serve_one(requester, request), self._loop))
        self._group.flush()

    def on_applied(self) -> None:
        """After a change of the state, send the replies to the commands that caused it, and wake the watches."""
        if self._replies:
            self._flush()
        self._watchers.on_applied()

    async def close(self) -> None:
        """Cancel the waiting requests, and send the queued replies."""
        self.presence.close()
        await cancel_all(*self._tasks)
        self._flush()

    def _on_queue_changed(self, queue: ClaimQueue, settled: Collection[int]) -> None:
        self._claim_waits.on_queue_changed(queue, settled)
        self.presence.on_queue_changed(queue, settled)

    def _open_reserve(self) -> None:
        """Propose the reserve for claims, ahead of a batch. Each batch repeats that until the command is applied."""
        if self._group.is_leader:
            with contextlib.suppress(Error):  # this node stops, which the batch's own replies report
                self._group.submit(encode_command(OpenReserve()), lambda outcome: None)

    def _propose(self, requester: str, request: ConsensusRequest) -> None:
        # The search for the tag avoids decoding every command.
        head = request.body[:_HEAD_BYTES]
        if (_EXPIRES in head or _ABSENT in head or _RESERVE in head) and _is_of_leader(request.body):
            refusal = BadRequest("only the leader can expire a session, skip a waiter or open the reserve")
            self._reply(requester, request, refusal)
            return
        try:
            self._group.submit(request.body, lambda outcome: self._reply(requester, request, outcome))
        except Error as error:
            self._reply(requester, request, error)

    async def _serve_one(self, requester: str, request: ConsensusRequest) -> None:
        outcome: Any
        age_s = 0.0
        try:
            match request.about:
                case ConsensusRequestKind.READ | ConsensusRequestKind.LEASE_READ:
                    wanted = _gets.decode(request.body)
                    entries = await self._group.get(
                        wanted, _CONFIRM_S, lease=request.about is ConsensusRequestKind.LEASE_READ
                    )
                    outcome = TxnResult(True, (entries,), self._group.machine.index)
                case ConsensusRequestKind.LOCAL_READ:
                    wanted = _gets.decode(request.body)
                    age_s = await self._group.refresh(request.max_age_s, _CONFIRM_S)
                    outcome = TxnResult(True, (self._group.machine.get(wanted),), self._group.machine.index)
                case ConsensusRequestKind.RENEW:
                    outcome = await self._renew(requester, _numbers.decode(request.body))
                case ConsensusRequestKind.WATCH:
                    outcome = await self._watch(_watches.decode(request.body))
                case ConsensusRequestKind.COPY:
                    catch_up = _catch_up_requests.decode(request.body)
                    age_s = await self._group.refresh(request.max_age_s, _CONFIRM_S)
                    outcome = catch_up_page(
                        # A replica that is ahead of the cluster has outlived a restore. Revision 0 gives it a full
                        # load.
                        self._group.machine,
                        CatchUpRequest(0) if await self._is_ahead(catch_up.revision) else catch_up,
                    )
                case ConsensusRequestKind.LINE:
                    poll = _wait_queue_requests.decode(request.body)
                    # Claim numbers and tokens are revisions. A node that has applied that revision knows whether the
                    # claim was held, and a released claim never returns. Every other request needs the newest state.
                    if poll.until not in _STALE_OK_CONDITIONS or poll.number > self._group.machine.index:
                        await self._group.confirm(_CONFIRM_S)
                    if poll.until is WaitCondition.HELD:
                        self.presence.on_poll(requester, poll)
                    outcome = await self._claim_waits.wait(msgspec.structs.replace(poll, wait_s=_bounded(poll.wait_s)))
                case _:
                    outcome = BadRequest(f"unknown kind of consensus request: {request.about}")
        except msgspec.MsgspecError as error:
            outcome = BadRequest(f"the consensus request cannot be decoded: {error}")
        except Error as error:
            outcome = error
        self._reply(requester, request, outcome, age_s)

    async def _renew(self, requester: str, handle: int) -> LogIndex:
        """Renew a session on the leader. Return 1, or 0 if the session has ended."""
        # A deposed leader that has not noticed yet must not grant a renewal that its successor does not know.
        await self._group.confirm(_CONFIRM_S)
        status = self._group.status()
        if status.role is not RaftRole.LEADER:
            raise NotLeader("this node does not lead", leader=status.leader or "")
        self.presence.on_renewal(requester, handle)
        return LogIndex(int(self._group.renew(handle)))

    async def _watch(self, wanted: KeyWatchRequest) -> KeyWatchReply:
        """Serve a watch, and add the nonces with which the requester detects a replaced history."""
        since = wanted.since or self._group.machine.index + 1
        found = await self._changes(wanted, since)
        if found.compacted:
            return found
        try:
            before = UNREACHED if await self._is_ahead(since - 1, _WATCH_CONFIRM_S) else self._nonce_at(since - 1)
        except Error:  # without a majority, this node may only be behind
            return found
        nonces = before, self._nonce_at(found.next - 1)
        return msgspec.structs.replace(found, nonces=nonces, cluster_id=self._cluster_id)

    def _nonce_at(self, revision: int) -> int:
        machine = self._group.machine
        # The log counts without the revisions that a restore or a recovery has skipped.
        index = revision - machine.skipped if revision > machine.skipped else revision
        # 0 means that the nonce is unknown.
        return self._group.log.nonce_at(index) if revision <= machine.index else 0

    async def _changes(self, wanted: KeyWatchRequest, since: int) -> KeyWatchReply:
        """Return the watched changes from revision `since` on. If there are none, wait for one up to `wait_s`."""
        machine = self._group.machine
        # a combined watch of several keys and prefixes
        if wanted.instead is not None:
            return await self._watch_set(wanted.instead, since)
        # Only fdn's own keys are checked, because a program may await a future revision.
        if wanted.key.startswith("fdn.") and await self._is_ahead(since - 1):
            return OTHER_HISTORY
        gives_up_at = self._loop.time() + _bounded(wanted.wait_s)
        while True:
            try:
                found = machine.history.since(since, wanted.key, exact=not wanted.prefix)
            except Compacted as error:
                return KeyWatchReply((), error.oldest, error.oldest)
            if found:
                return first_changes(found, machine.index) if wanted.skip is None else _page(found, since, wanted.skip)
            since = max(since, machine.index + 1)
            left = gives_up_at - self._loop.time()
            if left <= 0:
                return KeyWatchReply((), since)
            # The wait returns the first revision that has to be checked. Its second argument is `exact`.
            since = max(since, await self._watchers.wait(wanted.key, not wanted.prefix, left))

    async def _is_ahead(self, revision: int, timeout_s: float = _CONFIRM_S) -> bool:
        """Return whether the cluster has not reached a revision. A requester that knows it has outlived a restore."""
        if revision > self._group.machine.index:
            await self._group.confirm(timeout_s)
        return revision > self._group.machine.index

    async def _watch_set(self, wanted: WatchSet, since: int) -> KeyWatchReply:
        machine, keys = self._group.machine, frozenset(wanted.keys)

        def wants(key: str) -> bool:
            return key in keys or key.startswith(wanted.prefixes)

        def read() -> list[KeyChange]:
            return machine.history.matching(since, wants)

        try:
            if not (found := read()):
                since = max(since, await self._watchers.wait_any(wants, _bounded(wanted.wait_s)))
                found = read()
        except Compacted as error:
            return KeyWatchReply((), error.oldest, error.oldest)
        return msgspec.structs.replace(first_changes(found, max(machine.index, since - 1)), is_of_set=True)

    def _reply(
        self,
        requester: str,
        request: ConsensusRequest,
        outcome: Result | KeyWatchReply | CatchUpReply | WaitQueueReply | Error,
        age_s: float = 0.0,
    ) -> None:
        """Queue the reply to a request."""
        # An applied command needs no scheduled flush, because `on_applied` follows and sends its reply.
        is_applied = request.about is ConsensusRequestKind.COMMAND and not isinstance(outcome, Error)
        if isinstance(outcome, Error):
            reply = ConsensusReply(request.id, error=to_wire(outcome, node=self._node))
        elif type(outcome) is TxnResult and TruncatedEntries in map(type, outcome.rows):
            reply = ConsensusReply(request.id, outcome, age_s=age_s, totals=outcome.totals)
        else:
            reply = ConsensusReply(request.id, outcome, age_s=age_s)  # type: ignore[arg-type]
        if not self._replies and not is_applied:
            self._loop.call_soon(self._flush)
        self._replies[requester].append(reply)

    def _flush(self) -> None:
        out, self._replies = self._replies, collections.defaultdict(list)
        for requester, replies in out.items():
            self._send(requester, replies)


def _is_of_leader(command: bytes) -> bool:
    try:
        return isinstance(decode_command(command), ExpireSessions | SetAbsentWaiters | OpenReserve)
    except RemoteProtocolError:
        return False


def _bounded(wait_s: float) -> float:
    # this argument order maps NaN to the limit; a NaN timer would upset all other timers
    return min(_WAIT_MAX_S, wait_s)


def first_changes(found: Sequence[KeyChange], index: int, limit: int = _CHANGES_MAX) -> KeyWatchReply:
    """Return the first changes up to `index`, within the limits of one reply, without splitting a revision."""
    limit = _count_fitting(found[:limit])
    if len(found) <= limit:
        return KeyWatchReply(tuple(found), index + 1)
    last = found[limit].revision
    kept = [change for change in found if change.revision < last]
    if not kept:  # one transaction alone exceeds the limits
        kept = [change for change in found if change.revision == last]
        last += 1
    return KeyWatchReply(tuple(kept), last)


def _page(found: Sequence[KeyChange], since: int, skip: int) -> KeyWatchReply:
    """Return the first revision's changes, without the first `skip` of them, within the limits of one reply."""
    revision = found[0].revision
    rest = [change for change in found[max(skip, 0) :] if change.revision == revision]
    count = _count_fitting(rest[:_CHANGES_MAX])
    if count == len(rest):
        return KeyWatchReply(tuple(rest), revision + 1)
    # More pages follow, so `next` stays at `since`.
    return KeyWatchReply(tuple(rest[:count]), since, skip=skip + count)


def _count_fitting(changes: Sequence[KeyChange]) -> int:
    """Return how many leading changes fit into `_CHANGES_BYTES_MAX`."""
    return sum(size <= _CHANGES_BYTES_MAX for size in itertools.accumulate(map(_size, changes)))


def _size(change: KeyChange) -> int:
    return sum(len(entry.value) for entry in (change.now, change.before) if entry is not None)
