"""Keys with a TTL, built from ordinary transactions, so that the state machine needs no clock.

A write with a `ttl` also writes the expiry record `fdn.ttl/KEY`, in the same transaction. When the key is due, the
leader deletes it, on condition that it still has the revision of that record. So any later write replaces the expiry.
"""

import asyncio
import contextlib
import heapq
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.consensus.machine import (
    Add,
    Compacted,
    Compare,
    Delete,
    Get,
    KeyValue,
    Operator,
    Property,
    Put,
    Txn,
    TxnResult,
)
from fdn.coordination.key_value.kv_validation import EXPIRY_PREFIX
from fdn.coordination.requests.messages import ConsensusReply
from fdn.coordination.requests.requester import Requester
from fdn.errors import Error

if TYPE_CHECKING:
    from fdn.coordination.raft_group.raft_driver import RaftDriver

__all__ = ("ExpirySweeper", "added_entries", "has_dropped_expiry", "with_expiry", "without_expiry")

_BATCH_KEYS: Final = 64  # each takes two of a transaction's 128 operations
_FOLLOWER_DELAY_S: Final = 1.0  # a follower acts only if the leader is late, as after its restart with a wrong clock
# The delay before a failed deletion is tried again.
_RETRY_S: Final = 0.5
_TIMEOUT_S: Final = 5.0


class _Expiry(msgspec.Struct):
    ttl_s: float
    at: float  # seconds since 1970, by the clock of the writing node


_decode: Final = msgspec.json.Decoder(_Expiry).decode


def with_expiry(txn: Txn, ttl_s: float, now: float) -> Txn:
    """Return `txn` with an expiry record for each key that it writes. `now` is the wall clock."""
    value = msgspec.json.encode(_Expiry(ttl_s, now + ttl_s))
    then, otherwise = (
        (*branch, *(Put(EXPIRY_PREFIX + it.key, value) for it in branch if isinstance(it, Put | Add)))
        for branch in (txn.then, txn.otherwise)
    )
    return Txn(txn.when, then, otherwise, txn.guards)


def without_expiry(txn: Txn, result: TxnResult) -> TxnResult:
    """Return the result of `with_expiry(txn)` as the result of `txn`."""
    count = len(txn.then if result.succeeded else txn.otherwise)
    return TxnResult(result.succeeded, result.rows[:count], result.revision)


def added_entries(txn: Txn, result: TxnResult) -> list[KeyValue]:
    """Return the entries of users' keys that existed before an `Add` of `txn` changed them."""
    branch = txn.then if result.succeeded else txn.otherwise
    added = [rows[0] for step, rows in zip(branch, result.rows, strict=False) if isinstance(step, Add) and rows]
    return [entry for entry in added if entry.version > 1 and not entry.key.startswith("fdn.")]


def has_dropped_expiry(group: "RaftDriver", written: KeyValue) -> bool:
    """Return whether the write of this entry has made an expiring key permanent. A lagging replica may miss that."""
    machine = group.machine
    if not (expiries := machine.get(Get(EXPIRY_PREFIX + written.key))):
        return False
    earlier = list(machine.get(Get(written.key)))  # this replica may not have applied the write yet
    with contextlib.suppress(Compacted):
        changes = machine.history.since(written.modified, written.key)
        earlier += [change.before for change in changes if change.key == written.key and change.before is not None]
    expiring = (written.created, written.version - 1, expiries[0].modified)
    return any((entry.created, entry.version, entry.modified) == expiring for entry in earlier)


class ExpirySweeper:
    """Deletes expired keys. Every log replica runs one, on the control plane's loop.

    A replica counts the `ttl` on its own monotonic clock, from the moment at which it applies the write. For records
    that it finds after a restart or in a snapshot, it uses the writer's wall time. While its own wall time is
    unconfirmed, such a record gets its whole `ttl` instead.
    """

    def __init__(
        self,
        group: "RaftDriver",
        requester: Requester,
        loop: asyncio.AbstractEventLoop,
        wall: Callable[[], float],
        is_leader: Callable[[], bool],
        is_time_confirmed: Callable[[], bool] = lambda: True,
    ) -> None:
        self._machine = group.machine
        self._requester = requester
        self._loop = loop
        self._wall = wall
        self._is_leader = is_leader
        self._is_time_confirmed = is_time_confirmed
        self._has_guessed = False  # whether a record got its whole `ttl` because the time was unconfirmed
        self._replayed = group.log.last_index  # the log up to here was written before this start
        self._seen = 0  # the last revision that was processed
        self._due: dict[str, float] = {}  # the loop time of each deletion, by the key of its expiry record
        self._heap: list[tuple[float, str]] = []  # also holds outdated times
        # `_arm` sets no timer while `_is_busy`: during a deletion, and after `close`.
        self._timer: asyncio.TimerHandle | None = None
        self._is_busy = False

    def close(self) -> None:
        """Stop deleting keys."""
        self._is_busy = True
        self._due.clear()
        if self._timer is not None:
            self._timer.cancel()

    def on_applied(self) -> None:
        """Update the schedule from the expiry records that have changed."""
        seen, self._seen = self._seen, self._machine.index
        try:
            changes = self._machine.history.since(seen + 1, EXPIRY_PREFIX)
        except Compacted:
            self._scan()
        else:
            if not changes:
                return
            for change in changes:
                self._due.pop(change.key, None)
                if change.now is not None:
                    # `now` is the new entry. A revision minus `skipped`, the revisions that restores left out, is its
                    # log index.
                    self._track(change.now, is_fresh=change.revision - self._machine.skipped > self._replayed)
        if len(self._heap) > 2 * len(self._due) + _BATCH_KEYS:
            self._heap = sorted((at, key) for key, at in self._due.items())
        self._arm()

    def idle_s(self) -> float:
        """Return the seconds until the next key expires."""
        return min(self._due.values(), default=math.inf) - self._loop.time()

    def skip(self, seconds: float) -> None:
        """Shorten each key's lifetime by `seconds`, in a test. Redo guessed deadlines if the time is confirmed now."""
        self._due = {key: at - seconds for key, at in self._due.items()}
        if self._has_guessed and self._is_time_confirmed():
            self._has_guessed = False
            self._scan()
        self._heap = sorted((at, key) for key, at in self._due.items())
        self._arm()

    def _scan(self) -> None:
        self._due.clear()
        start = ""
        # Read by prefix, page by page. A key plus NUL is the first key after it.
        while entries := self._machine.get(Get(EXPIRY_PREFIX, True, start)):
            for entry in entries:
                self._track(entry, is_fresh=False)
            start = entries[-1].key + "\0"

    def _track(self, entry: KeyValue, is_fresh: bool) -> None:
        """Schedule the deletion for an expiry record. `is_fresh` means that it was written just now, not replayed."""
        try:
            expiry = _decode(entry.value)
        except ValueError:
            return  # a user's own entry under the prefix
        is_guess = not is_fresh and not self._is_time_confirmed()
        self._has_guessed |= is_guess
        left_s = expiry.ttl_s if is_fresh or is_guess else min(expiry.ttl_s, expiry.at - self._wall())
        self._schedule(entry.key, self._loop.time() + left_s)

    def _schedule(self, key: str, at: float) -> None:
        self._due[key] = at
        heapq.heappush(self._heap, (at, key))

    def _arm(self, delay_s: float = 0.0) -> None:
        if self._is_busy or not self._due:
            return
        at = self._heap[0][0] + delay_s
        if at < (math.inf if self._timer is None else self._timer.when()):
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_at(at, self._sweep)

    def _sweep(self) -> None:
        assert self._timer is not None
        delay_s = 0.0 if self._is_leader() else _FOLLOWER_DELAY_S
        # A timer may fire slightly early, and its keys must count as due then.
        now, self._timer = max(self._loop.time(), self._timer.when()), None
        keys: dict[str, float] = {}
        while self._heap and self._heap[0][0] + delay_s <= now and len(keys) < _BATCH_KEYS:
            at, key = heapq.heappop(self._heap)
            if self._due.get(key) == at:
                keys[key] = at
        if not keys:
            self._arm(delay_s)
            return
        self._is_busy = True
        self._requester.execute(self._deletion(keys), _TIMEOUT_S, lambda reply: self._on_reply(keys, reply))

    def _deletion(self, expiries: dict[str, float]) -> Txn:
        """Return the transaction that deletes these expiry records, and each key that has not been rewritten."""
        when, then = [], []
        for expiry in (entry for key in expiries for entry in self._machine.get(Get(key))):
            key = expiry.key.removeprefix(EXPIRY_PREFIX)
            # Equal revisions mean that the key was not written since its expiry record.
            is_current = any(entry.modified == expiry.modified for entry in self._machine.get(Get(key)))
            when.append(Compare(key if is_current else expiry.key, Property.MODIFIED, Operator.EQUAL, expiry.modified))
            then += [Delete(expiry.key), Delete(key)] if is_current else [Delete(expiry.key)]
        return Txn(tuple(when), tuple(then))

    def _on_reply(self, keys: dict[str, float], reply: ConsensusReply | Error) -> None:
        """Reschedule the remaining keys: a key of the batch was written meanwhile, or no majority replied."""
        self._is_busy = False
        # The transaction has run, so a remaining key means that a condition has failed. The leader retries that at
        # once.
        was_raced = isinstance(reply, ConsensusReply) and isinstance(reply.result, TxnResult) and self._is_leader()
        for key, at in keys.items():
            if self._due.get(key) == at:
                self._schedule(key, self._loop.time() + (0.0 if was_raced else _RETRY_S))
        self._arm()
