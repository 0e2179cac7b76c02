"""`node.kv`: the key-value store over a node's own session.

`fdn.coordination.key_value.verbs` holds the methods that it shares with clients. Requests go straight to
`ConsensusBridge` as structs, because a system request would convert each of them twice.

After a watch's first poll, `since` and `next` are cursors (`fdn.coordination.key_value.watch_cursor`). A cursor is a
revision that also remembers its history, so that a restore is noticed. Only the revision is sent.
"""

import asyncio
import functools
import math
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from fdn.consensus.machine import Get, Guard, KeyChange, KeyValue, Put, Txn, TxnResult
from fdn.coordination.key_value.expiry import keeping_lifetimes, with_expiry, without_expiry
from fdn.coordination.key_value.idle_watches import IdleWatch, IdleWatchPoller
from fdn.coordination.key_value.kv_requests import read_kind, transaction_of
from fdn.coordination.key_value.kv_validation import guard_of, ttl_seconds
from fdn.coordination.key_value.reserved_keys import covers_reserved_keys, spare_reserved_keys
from fdn.coordination.key_value.results import RowTuple
from fdn.coordination.key_value.verbs import Consistency, Guarding, KvMethods
from fdn.coordination.key_value.watch_cursor import is_cursor, next_cursor, revision_of
from fdn.coordination.requests.loop_bridge import ConsensusBridge
from fdn.coordination.requests.messages import OTHER_HISTORY, ConsensusRequestKind, KeyWatchReply, KeyWatchRequest
from fdn.coordination.requests.time_limit import before_deadline
from fdn.system_requests.typed import Port
from fdn.values.durations import Duration, to_seconds

__all__ = ("Consistency", "Guarding", "Kv")

_encode = msgspec.msgpack.Encoder().encode


class Kv(KvMethods[KeyValue, RowTuple[KeyValue], KeyChange, TxnResult]):
    """The cluster's key-value store: `node.kv`. Use it on the node's event loop.

    An acknowledged write survives the loss of any minority of voters. Keys are strings, and values are bytes or typed
    values. Every change has a revision, which increases across all keys.

    Methods raise `NoQuorum` without a reachable majority, and `DeadlineExceeded` after `timeout`. After a failed write,
    `facts["maybe_carried_out"]` tells whether the write may still take effect. A write raises `Conflict` with that
    fact if an outage has outlasted the node's session.
    """

    _WAIT_S = 10.0
    _LISTING = RowTuple

    def __init__(self, port: Port, bridge: ConsensusBridge, check: Callable[[], None]) -> None:
        super().__init__(port)
        self._bridge = bridge
        # Raises if the node cannot be used now.
        self._check = check
        self._timeout_s = port.timeout_s
        self._idle_watches = IdleWatchPoller(self._request_changes, self._WAIT_S)

    def _timeout(self, timeout: Duration | None) -> float:
        self._check()  # every request computes its time limit first, so the check belongs here
        return before_deadline(self._timeout_s if timeout is None else to_seconds("timeout", timeout))

    async def _read(
        self, wanted: dict[str, Any], timeout: Duration | None, consistency: str = "linearizable", max_age: Any = None
    ) -> dict[str, Any]:
        body = _encode(Get(**wanted))
        max_age_s = 0.0 if max_age is None else to_seconds("max_age", max_age)
        reply: Any = await self._bridge.send_request(read_kind(consistency), body, self._timeout(timeout), max_age_s)
        return {"rows": reply.result.rows[0], "revision": reply.result.revision, "age_s": reply.age_s}

    def _put(self, key: str, value: bytes, ephemeral: bool, *options: Any) -> Awaitable[TxnResult]:
        """Commit one write. This commonest case builds the `Txn` directly, without the maps of `_commit`."""
        ttl, guard, timeout = options
        return self._execute(Txn(then=(Put(key, value, ephemeral),), guards=_guards(guard)), timeout, ttl)

    async def _commit(self, steps: dict[str, Any], ttl: Any, guard: Any, timeout: Duration | None) -> TxnResult:
        operation = transaction_of(steps, _guards(guard))
        commit = functools.partial(self._execute, timeout=timeout)
        keeping = await keeping_lifetimes(operation, ttl, self._bridge.may_keep(), commit)
        return without_expiry(operation, await self._execute(keeping, timeout, ttl))

    async def _execute(self, operation: Txn, timeout: Duration | None, ttl: Duration | None = None) -> TxnResult:
        timeout_s = self._timeout(timeout)
        if ttl is not None and (ttl_s := ttl_seconds(ttl)) is not None:
            expiring = with_expiry(operation, ttl_s, self._port.wall())
            return without_expiry(operation, await self._execute(expiring, timeout))
        if covers_reserved_keys(operation):
            commit = functools.partial(self._execute, timeout=timeout)
            # The last two arguments commit the final transaction and the earlier shares. They differ only for a
            # client's numbered request.
            return await spare_reserved_keys(
                operation,
                lambda get: self._bridge.send_request(ConsensusRequestKind.READ, _encode(get), timeout_s),
                commit,
                commit,
            )
        return (await self._bridge.execute(operation, timeout_s)).txn_result()

    async def _next_revision(self, key: str, prefix: bool) -> int:
        # A poll with `since` 0 returns at once, and its `next` is the next revision.
        found: KeyWatchReply = await super()._next_changes(key, prefix, 0)
        return found.next

    async def _next_changes(self, key: str, prefix: bool, since: int, timeout_s: float = math.inf) -> KeyWatchReply:
        """Wait for changes. After an empty reply, the watch shares one long poll with the other idle watches."""
        if timeout_s < math.inf:
            async with asyncio.timeout(timeout_s):
                return await self._next_changes(key, prefix, since)
        idle: IdleWatch | None = None
        try:
            while True:
                found: KeyWatchReply = await super()._next_changes(key, prefix, since)
                # Without a cursor, the caller must check that the reply belongs to its history.
                if found.changes or found.compacted or not is_cursor(since):
                    return found
                since = found.next
                if idle is None:
                    if self._idle_watches.is_full:
                        self._idle_watches = IdleWatchPoller(self._request_changes, self._WAIT_S)
                    idle = self._idle_watches.add(key, prefix, since)
                # The shared poll names this key only from its next request on. Until then, the loop keeps polling by
                # itself.
                elif idle.is_covered or idle.woken.done():
                    # `woken` gives a revision before which this watch has missed nothing, or 0 if its history was
                    # discarded.
                    if not (unchanged_before := await idle.woken):
                        return OTHER_HISTORY
                    since, idle = max(since, unchanged_before), None
        finally:
            if idle is not None:
                idle.woken.cancel()

    async def _poll(
        self, key: str, prefix: bool, since: int, wait_s: float | None, skip: int | None = None
    ) -> KeyWatchReply:
        self._check()
        return await self._request_changes(
            KeyWatchRequest(key, prefix, since, wait_s if since and wait_s else 0.0, skip=skip)
        )

    async def _request_changes(self, wanted: KeyWatchRequest) -> KeyWatchReply:
        body = _encode(msgspec.structs.replace(wanted, since=revision_of(wanted.since)))
        changes = (await self._bridge.send_request(ConsensusRequestKind.WATCH, body, 2 * self._WAIT_S)).result
        assert isinstance(changes, KeyWatchReply)
        cursor = next_cursor(wanted.since, changes.next, changes.nonces)
        # `OTHER_HISTORY` ends the watch as compacted: its revision belongs to a history that a restore has discarded.
        return OTHER_HISTORY if cursor is None else msgspec.structs.replace(changes, next=cursor)


def _guards(guard: Guarding | None) -> tuple[Guard, ...]:
    return () if guard is None else (guard_of(guard),)
