"""Keys with a TTL, built from ordinary transactions, so that the state machine needs no clock.

A write with a `ttl` also writes the expiry record `fdn.ttl/KEY`, in the same transaction. When the key is due, the
leader deletes it, on condition that it still has the revision of that record. So a later `Put` ends the expiry.
A write that keeps the expiry writes the record again, with the same value.
"""

import asyncio
import contextlib
import heapq
import itertools
import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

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
from fdn.consensus.machine.commands import Expire, KeepingAdd, Replace
from fdn.coordination.key_value.ephemeral import current_expiry, lifetime_keys, unconfirmed_error
from fdn.coordination.key_value.kv_validation import EXPIRY_PREFIX, is_permanent
from fdn.coordination.requests.messages import ConsensusReply
from fdn.coordination.requests.requester import Requester
from fdn.errors import Denied, Error
from fdn.scopes.background import cancel
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from fdn.coordination.raft_group.raft_driver import RaftDriver

__all__ = ("ExpirySweeper", "keeping_lifetimes", "with_expiry", "without_expiry")

_BATCH_KEYS: Final = 64  # each takes two of a transaction's 128 operations
_FOLLOWER_DELAY_S: Final = 1.0  # a follower acts only if the leader is late, as after its restart with a wrong clock
# The delay before a failed deletion is tried again.
_RETRY_S: Final = 0.5
_TIMEOUT_S: Final = 5.0

_Operation: TypeAlias = Put | Delete | Get | Add
_Commit: TypeAlias = Callable[[Txn], Awaitable[TxnResult]]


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
    """Return the result of `txn`, without the rows of the expiry records that were appended to it."""
    count = len(txn.then if result.succeeded else txn.otherwise)
    return TxnResult(result.succeeded, result.rows[:count], result.revision)


async def keeping_lifetimes(txn: Txn, ttl: Duration | None, may_keep: bool, commit: _Commit) -> Txn:
    """Return `txn` in the form in which each `Add` and `Replace` keeps the lifetime of its key.

    Args:
        ttl: The transaction's `ttl`. An infinite one lets `Add` end the lifetime. Pass any other to `with_expiry` next.
        may_keep: Whether the cluster may store `key_rules`. If not, the transaction writes the expiry records itself.
        commit: Executes a transaction that only reads.

    Raises:
        Conflict: The transaction needs `key_rules`, which the cluster may not store yet.
    """
    kinds = (Replace,) if is_permanent(ttl) else (Replace, Add)
    if not (changes := [it for it in txn.then + txn.otherwise if type(it) in kinds]):
        return txn
    rows = {} if may_keep else await _read_lifetimes(changes, commit)

    def converted(branch: tuple[_Operation, ...]) -> Iterator[_Operation]:
        for it in branch:
            if isinstance(it, Add) and may_keep and Add in kinds:
                yield KeepingAdd(it.key, it.amount)
            else:
                yield Put(it.key, it.value) if isinstance(it, Replace) and not may_keep else it
        for it in branch if rows and ttl is None else ():
            if type(it) in kinds and (record := current_expiry(rows, it.key)) and not _ends_lifetime(branch, it.key):
                yield Put(record.key, record.value)

    return Txn(txn.when, tuple(converted(txn.then)), tuple(converted(txn.otherwise)), txn.guards)


async def _read_lifetimes(changes: Sequence[_Operation], commit: _Commit) -> dict[str, KeyValue]:
    """Return the rows of the changed keys and of their expiry records. Refuse a change that needs `key_rules`."""
    # fdn's own counters and latches have no lifetime, and save the read.
    changed = dict.fromkeys(it.key for it in changes if isinstance(it, Replace) or not it.key.startswith("fdn."))
    rows: dict[str, KeyValue] = {}
    for keys in itertools.batched(changed, _BATCH_KEYS, strict=False):
        # These conditions always hold. The permission for a condition covers the key's expiry record.
        when = tuple(Compare(key, Property.VERSION, Operator.UNEQUAL, -1) for key in keys)
        with contextlib.suppress(Denied):  # a writer need not have the right to read
            found = await commit(Txn(when, tuple(Get(it) for key in keys for it in lifetime_keys(key))))
            rows |= {row.key: row for each in found.rows for row in each}
    for it in changes:
        if rows[it.key].session if it.key in rows else isinstance(it, Replace):
            raise unconfirmed_error(it.key)
    return rows


def _ends_lifetime(branch: Sequence[_Operation], key: str) -> bool:
    """Return whether a branch puts or deletes `key`."""
    has_prefix = any(isinstance(it, Delete) and it.prefix and key.startswith(it.key) for it in branch)
    return has_prefix or any(type(it) in (Put, Delete) and it.key == key for it in branch)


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
        is_time_confirmed: Callable[[], bool],
        may_expire: Callable[[], bool],
    ) -> None:
        self._machine = group.machine
        self._requester = requester
        self._loop = loop
        self._wall = wall
        self._is_leader = is_leader
        self._is_time_confirmed = is_time_confirmed
        self._may_expire = may_expire  # whether the cluster may store `Expire`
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
        cancel(self._timer)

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
                if change.now is not None and change.before is not None and change.now.value == change.before.value:
                    continue  # the write has kept the expiry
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
            cancel(self._timer)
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
        records = [entry for key in expiries for entry in self._machine.get(Get(key))]
        if self._may_expire():  # a condition on its revision would always fail for a busy counter
            return Txn(then=tuple(Expire(it.key.removeprefix(EXPIRY_PREFIX), record=it.value) for it in records))
        when, then = [], []
        for expiry in records:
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
