"""`node.kv`, the cluster's key-value store. An acknowledged write survives the loss of any minority of voters.

Keys are strings, values bytes. Every change has a revision, which rises over all keys; a row knows the one that created
it and the one that changed it last.
"""

import asyncio
import contextlib
import functools
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, TypeVar, overload

import msgspec

from fdn.consensus.machine import (
    Add,
    Compare,
    Delete,
    Get,
    Guard,
    KeyChange,
    KeyValue,
    Put,
    Txn,
    TxnResult,
)
from fdn.coordination.key_value.expiry import without_expiry
from fdn.coordination.key_value.kv_requests import transaction_of
from fdn.coordination.key_value.own_keys import covers_own_keys, spare_own_keys
from fdn.coordination.key_value.paging import Pager, is_oversized
from fdn.coordination.key_value.resting import Rest, RestingWatches
from fdn.coordination.key_value.rows import (
    Storable,
    cas_condition,
    guard_of,
    is_shown,
    stored,
    ttl_seconds,
    warn_of_ignored_fields,
)
from fdn.coordination.key_value.updates import Updates
from fdn.coordination.requests.bridge import Bridge
from fdn.coordination.requests.messages import Changes, QuestionKind, WatchFor
from fdn.coordination.requests.time_limit import before_deadline
from fdn.errors import BadRequest, Conflict, DeadlineExceeded, Error, NoQuorum
from fdn.handle import Handle
from fdn.messages.row_codec import row_decoder
from fdn.values.durations import Duration, to_seconds
from fdn.values.raw_values import valid_text
from fdn.values.tables import TableTuple
from fdn.warnings.log import WarningLog

if TYPE_CHECKING:
    from typing_extensions import TypeForm

__all__ = ("Compacted", "Consistency", "Guarding", "Kv", "compacted")

T = TypeVar("T")
Consistency = Literal["linearizable", "lease", "local"]
_READS: Final = {"linearizable": QuestionKind.READ, "lease": QuestionKind.LEASE_READ, "local": QuestionKind.LOCAL_READ}
_WAIT_S: Final = 10.0  # of one question of a watch
_AGAIN_S: Final = 0.2  # before a watch that was refused is asked for again
_encode = msgspec.msgpack.Encoder().encode


class Compacted(Error):
    """A watch asked for changes that the store has discarded. Read the keys again, and watch from that revision.

    `facts["oldest"]` is the oldest revision that a watch can start from.
    """


class Guarding(Protocol):
    """What can be given as `guard=`: whatever `acquire` returned, as a lock."""

    @property
    def guard(self) -> Guard: ...


class Kv(Handle):
    """The cluster's key-value store: `node.kv`. Use it on the node's event loop.

    An acknowledged write survives the loss of any minority of voters. Keys are strings, and values are bytes or typed
    values. Every change has a revision, which increases across all keys.

    Methods raise `NoQuorum` without a reachable majority, and `DeadlineExceeded` after `timeout`. After a failed write,
    `facts["maybe_carried_out"]` tells whether the write may still take effect. A write raises `Conflict` with that
    fact if an outage has outlasted the node's session.
    """

    def __init__(
        self, bridge: Bridge, check: Callable[[], None], timeout_s: float, warnings: WarningLog | None = None
    ) -> None:
        self._warnings = warnings or WarningLog()
        self._bridge = bridge
        self._check = check
        self._timeout_s = timeout_s
        self._resting = RestingWatches(self._ask_changes, _WAIT_S)

    def __repr__(self) -> str:
        return f"<key-value store timeout={self._timeout_s:g}s>"

    @overload
    async def get(
        self,
        key: str,
        *,
        returns: None = None,
        consistency: Consistency = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> KeyValue | None: ...

    @overload
    async def get(
        self,
        key: str,
        *,
        returns: "TypeForm[T]",
        consistency: Consistency = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> T | None: ...

    async def get(
        self,
        key: str,
        *,
        returns: Any = None,
        consistency: Consistency = "linearizable",
        max_age: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Return the row of `key`, or None.

        Args:
            key: The key, up to 1 KiB.
            returns: The type of the value. The result is then the decoded value instead of the row.
            consistency: `linearizable` sees every acknowledged write. `lease` saves a round trip, and assumes bounded
                clock drift. `local` reads this node's copy, which may be stale.
            max_age: The maximum staleness of a `local` read.
            timeout: The time limit. None uses `calls.timeout_s`.
        """
        decode = None if returns is None else row_decoder(returns)
        rows = await self._read(Get(valid_text("the key", key)), consistency, max_age, timeout)
        if not rows:
            return None
        return rows[0] if decode is None else decode(key, rows[0].value)

    async def age(self, *, timeout: Duration | None = None) -> float:
        """Return the maximum staleness of `local` reads on this node, in seconds; infinity if unknown."""
        self._check()
        answer = await self._bridge.ask(QuestionKind.LOCAL_READ, _encode(Get("")), self._timeout(timeout))
        return answer.age_s

    @overload
    async def list(
        self,
        prefix: str = ...,
        *,
        start: str = ...,
        limit: int = ...,
        returns: None = None,
        consistency: Consistency = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> tuple[KeyValue, ...]: ...

    @overload
    async def list(
        self,
        prefix: str = ...,
        *,
        start: str = ...,
        limit: int = ...,
        returns: "TypeForm[T]",
        consistency: Consistency = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> dict[str, T]: ...

    async def list(
        self,
        prefix: str = "",
        *,
        start: str = "",
        limit: int = 0,
        returns: Any = None,
        consistency: Consistency = "linearizable",
        max_age: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Return the rows whose keys begin with `prefix`, in code point order.

        The store is read in pages of up to 1000 rows. Each page is consistent; writes may happen between pages.

        Args:
            prefix: The key prefix. An empty prefix selects all keys.
            start: The first key. To continue a listing, pass its last key plus a NUL character.
            limit: The maximum number of rows; 0 means no limit.
            returns: The type of the values. The result is then a dict of the decoded values by key.
            consistency: `linearizable` sees every acknowledged write. `lease` saves a round trip, and assumes bounded
                clock drift. `local` reads this node's copy, which may be stale.
            max_age: The maximum staleness of a `local` read.
            timeout: The time limit for each page.
        """
        decode = None if returns is None else row_decoder(returns)
        valid_text("the prefix", prefix)
        pager = Pager(start, limit)
        rows: list[KeyValue] = []
        while pager.size:
            try:
                page = await self._read(Get(prefix, True, pager.start, pager.size), consistency, max_age, timeout)
            except Error as error:
                pager.on_error(error)
            else:
                rows += pager.on_rows(page, prefix)
        return TableTuple(rows) if decode is None else {row.key: decode(row.key, row.value) for row in rows}

    async def put(
        self,
        key: str,
        value: Storable,
        *,
        ttl: Duration | None = None,
        ephemeral: bool = False,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> int:
        """Set `key`, and return the revision of the change once a majority has stored it.

        Args:
            key: The key, up to 1 KiB.
            value: The value, up to 1 MiB: bytes, a string, or a dataclass, Struct or pydantic model, stored as JSON.
            ttl: Delete the key after this duration, unless it is written again. None makes the key permanent.
            ephemeral: Delete the key when this node stops, or is silent for `consensus.session_ttl_s`.
            guard: A held lock or other hold, for fencing. The store refuses the write if the hold has ended by then.
            timeout: The time limit. None uses `calls.timeout_s`.

        Raises:
            Conflict: `guard` was lost.
            BadRequest: The key or value has a wrong type, or is too large.
            VersionMismatch: All voters are too old for `ttl`.
        """
        put = Put(valid_text("the key", key), stored(value), bool(ephemeral))
        return (await self._do(Txn(then=(put,), guards=_guards(guard)), timeout, ttl)).revision

    @overload
    async def update(
        self,
        key: str,
        kind: "TypeForm[T]",
        function: Callable[[T | None], T | Awaitable[T]],
        *,
        default: None = None,
        ttl: Duration | None = None,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> T: ...

    @overload
    async def update(
        self,
        key: str,
        kind: "TypeForm[T]",
        function: Callable[[T], T | Awaitable[T]],
        *,
        default: T,
        ttl: Duration | None = None,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> T: ...

    async def update(
        self,
        key: str,
        kind: Any,
        function: Callable[[Any], Any],
        *,
        default: Any = None,
        ttl: Duration | None = None,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Replace the value of `key` atomically with `function(value)`, and return the new value.

        ```python
        await node.kv.update("visits", int, lambda count: count + 1, default=0)
        ```

        If another writer changes the key meanwhile, `function` runs again with the newer value. It should therefore be
        quick and free of side effects. An exception from `function` reaches the caller, and nothing is written.

        Args:
            key: The key, up to 1 KiB.
            kind: The type of the value, such as `int`, `list[str]`, a dataclass, a Struct or a pydantic model.
            function: Returns the new value. It may change its argument, which is a fresh copy.
            default: The argument of `function` for a missing key.
            ttl: Delete the key after this duration, unless it is written again. `math.inf` makes the key permanent.
                So does None, which warns if the key has had an expiry.
            guard: A held lock or other hold, for fencing. The store refuses the write if the hold has ended by then.
            timeout: No attempt begins after this time. None uses `calls.timeout_s`.

        Raises:
            BadRequest: The stored value or the result of `function` does not fit `kind`.
            Conflict: `guard` was lost.
            DeadlineExceeded: Other writers kept winning. `facts["maybe_carried_out"]` is then false.
        """
        self._check()
        return await self._updates.run(
            key,
            kind,
            function,
            default,
            self._timeout(timeout),
            lambda left_s: self.get(key, timeout=left_s),
            functools.partial(self.txn, ttl=ttl, guard=guard, timeout=timeout),
            has_ttl=ttl is not None,
        )

    async def delete(
        self, key: str, *, prefix: bool = False, guard: "Guarding | None" = None, timeout: Duration | None = None
    ) -> int:
        """Delete `key`, or with `prefix` all keys that begin with it. Return the number of deleted keys.

        A prefix spares fdn's own keys, unless it begins with `fdn.` or `fdn/`.

        `client.kv.delete` returns the revision instead. On both, `txn(then=[fdn.Delete(key)])` returns `count` and
        `revision`.

        Raises:
            Conflict: `guard` was lost.
        """
        try:
            result = await self._do(transaction_of((), [Delete(key, prefix)], (), _guards(guard)), timeout)
        except BadRequest as error:
            if is_oversized(error) and isinstance(count := error.facts.get("count"), int):
                return count
            raise
        return result.totals[0]

    async def cas(
        self,
        key: str,
        value: Storable,
        *,
        ttl: Duration | None = None,
        revision: int | None = None,
        expected: Storable | None = None,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> int:
        """Compare and set: write `key` only if it is unchanged. Return the new revision.

        Args:
            key: The key, up to 1 KiB.
            value: The value, up to 1 MiB: bytes, a string, or a dataclass, Struct or pydantic model, stored as JSON.
            ttl: Delete the key after this duration, unless it is written again. None makes the key permanent.
            revision: The row's expected `modified` revision. Pass 0 to require a missing key.
            expected: The expected value, instead of `revision`.
            guard: A held lock or other hold, for fencing. The store refuses the write if the hold has ended by then.
            timeout: The time limit. None uses `calls.timeout_s`.

        Raises:
            Conflict: The comparison failed, or `guard` was lost. After a failed comparison, `facts["row"]` is the
                current row or None.
            BadRequest: The call has both or neither of `revision` and `expected`.
        """
        when, put = cas_condition(key, revision, expected), Put(key, stored(value))
        result = await self._do(transaction_of([when], [put], [Get(key)], _guards(guard)), timeout, ttl)
        if not result.succeeded:
            found = result.rows[0][0] if result.rows[0] else None
            now = "it does not exist" if found is None else f"it was changed at revision {found.modified}"
            raise Conflict(f"{key!r} is not what was expected: {now}", hint="read the key again, then retry", row=found)
        return result.revision

    async def txn(
        self,
        when: Sequence[Compare | Mapping[str, Any]] = (),
        then: Sequence[Put | Delete | Get | Add | Mapping[str, Any]] = (),
        otherwise: Sequence[Put | Delete | Get | Add | Mapping[str, Any]] = (),
        *,
        ttl: Duration | None = None,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> TxnResult:
        """Run an atomic transaction. Conditions and operations may also be dicts, as `fdn kv txn` takes them.

        Args:
            when: `fdn.Compare` conditions.
            then: The operations to run in order if all conditions hold: `fdn.Put`, `fdn.Delete`, `fdn.Get`, `fdn.Add`.
            otherwise: The operations to run if a condition fails.
            ttl: The lifetime of the keys that `fdn.Put` and `fdn.Add` write. None makes them permanent.
            guard: A held lock or other hold, for fencing. The store refuses the write if the hold has ended by then.
            timeout: The time limit. None uses `calls.timeout_s`.

        Raises:
            Conflict: `guard` was lost.
            BadRequest: A key or value has a wrong type, or is too large.
        """
        warn_of_ignored_fields((when, then, otherwise), lambda: self._warnings)
        return await self._do(transaction_of(when, then, otherwise, _guards(guard)), timeout, ttl)

    async def watch(self, key: str = "", *, prefix: bool = True, since: int = 0) -> AsyncGenerator[KeyChange, None]:
        """Iterate over the changes of a key or prefix.

        All watchers see the changes in one order, without gaps or duplicates. The watch survives node failures.

        Args:
            key: The key or prefix.
            prefix: Pass False to watch only `key` itself.
            since: The first revision to report, usually the revision of a read plus 1. With 0, the watch starts at the
                first read.

        Raises:
            Compacted: The store has discarded the changes at `since`.
        """
        valid_text("the key", key)
        while True:
            changes = await self._next_changes(key, prefix, since)
            for change in changes.changes:
                if is_shown(change.key, key):
                    yield change
            since = changes.next

    async def _next_changes(self, key: str, prefix: bool, since: int) -> Changes:
        """Wait for some changes. After an empty answer, the watch shares one poll with the other idle watches."""
        rest: Rest | None = None
        try:
            while True:
                self._check()
                try:
                    # A poll that is repeated after a failover must start at the same revision.
                    since = since or (await self._ask_changes(WatchFor(key, prefix, 0, 0.0))).next
                    changes = await self._ask_changes(WatchFor(key, prefix, since, _WAIT_S))
                except Error as error:
                    if not error.transient and not isinstance(error, TimeoutError):
                        raise
                    await asyncio.sleep(_AGAIN_S)
                    continue  # there may be a majority again, some day
                if changes.compacted:
                    raise compacted(since, changes.compacted)
                if changes.changes:
                    return changes
                since = changes.next
                if rest is None:
                    if self._resting.is_full:
                        self._resting = RestingWatches(self._ask_changes, _WAIT_S)
                    rest = self._resting.add(key, prefix, since)
                elif rest.is_covered or rest.woken.done():
                    since, rest = max(since, await rest.woken), None
        finally:
            if rest is not None:
                rest.woken.cancel()

    async def _ask_changes(self, wanted: WatchFor) -> Changes:
        changes = (await self._bridge.ask(QuestionKind.WATCH, _encode(wanted), 2 * _WAIT_S)).result
        assert isinstance(changes, Changes)
        return changes

    async def wait(
        self, key: str, wanted: Callable[[KeyValue | None], bool], *, timeout: Duration | None = None
    ) -> KeyValue | None:
        """Return the row of `key` as soon as `wanted(row)` is true. The row of a missing key is None.

        Raises:
            DeadlineExceeded: The condition did not hold within `timeout`.
        """
        self._check()
        valid_text("the key", key)
        limit, answer = self._timeout(timeout), None
        try:
            async with asyncio.timeout(limit):
                while True:
                    answer = await self._bridge.ask(QuestionKind.READ, _encode(Get(key)), limit)
                    assert isinstance(answer.result, TxnResult)
                    row = answer.result.rows[0][0] if answer.result.rows[0] else None
                    if wanted(row):
                        return row
                    changes = self.watch(key, prefix=False, since=answer.result.revision + 1)
                    with contextlib.suppress(Compacted):  # what matters is how it is now: it is read again
                        async with contextlib.aclosing(changes):
                            async for change in changes:
                                if wanted(change.now):
                                    return change.now
        except TimeoutError as error:
            if isinstance(error, Error):
                raise
            if answer is None and isinstance(late := await self._bridge.why_late(maybe=False), NoQuorum):
                raise late from None
            raise DeadlineExceeded(
                f"{key!r} did not reach the wanted state within {limit:g} s", hint="wait longer"
            ) from None

    async def _read(
        self, wanted: Get, consistency: str, max_age: Duration | None, timeout: Duration | None
    ) -> tuple[KeyValue, ...]:
        self._check()
        about = _READS.get(consistency)
        if about is None:
            raise BadRequest(f"consistency={consistency!r}", hint=f"expected one of {', '.join(_READS)}")
        answer = await self._bridge.ask(
            about, _encode(wanted), self._timeout(timeout), to_seconds("max_age", max_age) or 0.0
        )
        assert isinstance(answer.result, TxnResult)
        return answer.result.rows[0]

    @functools.cached_property
    def _updates(self) -> Updates:
        return Updates(asyncio.get_running_loop().time, warnings=self._warnings)

    async def _do(self, operation: Txn, timeout: Duration | None, ttl: Duration | None = None) -> TxnResult:
        self._check()
        if ttl is not None and (ttl_s := ttl_seconds(ttl)) is not None:
            return without_expiry(operation, await self._do(await self._bridge.expiring(operation, ttl_s), timeout))
        if covers_own_keys(operation):
            read = functools.partial(self._read, consistency="linearizable", max_age=None, timeout=timeout)
            commit = functools.partial(self._do, timeout=timeout)
            return await spare_own_keys(operation, read, commit, commit)
        answer = await self._bridge.do(operation, self._timeout(timeout))
        return answer.txn_result()

    def _timeout(self, timeout: Duration | None) -> float:
        return before_deadline(self._timeout_s if timeout is None else to_seconds("timeout", timeout))


def compacted(since: int, oldest: int) -> Compacted:
    """Return the error of a watch that starts before the oldest stored change."""
    return Compacted(
        f"changes from revision {since} on are not kept any more",
        hint=f"read the current keys, and watch from their revision; {oldest} is the oldest",
        oldest=oldest,
    )


def _guards(guard: Guarding | None) -> tuple[Guard, ...]:
    return () if guard is None else (guard_of(guard),)
