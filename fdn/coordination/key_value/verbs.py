"""The methods of the key-value store, written once for nodes and clients.

A subclass supplies the access to consensus: a read, a transaction, and one poll of a watch. It also chooses the public
result types, which are structs on a node, and dicts on a client.

A script that stores plain values imports this module, so it must load neither asyncio nor msgspec. A blocking client
runs these coroutines without an event loop, so they await only the subclass and the port.
"""

import abc
import contextlib
import functools
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, Protocol, TypeVar, cast, overload

from fdn.coordination.key_value.ephemeral import OwnEphemeralKeys, current_expiry, lifetime_keys, unconfirmed_error
from fdn.coordination.key_value.key_watch import KeyChangeIterator, StartingWatches
from fdn.coordination.key_value.kv_validation import (
    Storable,
    cas_condition,
    condition_maps,
    encode_compared,
    encode_value,
    is_permanent,
    is_typed,
    operation_maps,
    refuse_unused_fields,
)
from fdn.coordination.key_value.paging import pages
from fdn.coordination.key_value.results import Deletion, ValueDict
from fdn.coordination.key_value.watch_cursor import is_cursor
from fdn.errors import BadRequest, Compacted, Conflict, DeadlineExceeded, Denied, Error
from fdn.system_requests.handle import Handle
from fdn.system_requests.reason_codes import reason_of
from fdn.values.durations import Duration, to_seconds
from fdn.values.imported_modules import imported
from fdn.values.raw_values import valid_text
from fdn.values.tables import AttributeDict

if TYPE_CHECKING:
    from typing_extensions import TypeForm

    from fdn.consensus.machine import Add, Compare, Delete, Get, Guard, Put
    from fdn.coordination.key_value.updates import KvUpdater
    from fdn.system_requests.typed import Port

__all__ = ("Consistency", "Guarding", "KvMethods")

T = TypeVar("T")
Row = TypeVar("Row")
Rows = TypeVar("Rows")
Change = TypeVar("Change")
Result = TypeVar("Result")
Consistency = Literal["linearizable", "lease", "local"]
_TICK_S: Final = 0.0001  # a timer may fire this early


class Guarding(Protocol):
    """The type of `guard=`: any hold, such as the result of a lock's `acquire`."""

    @property
    def guard(self) -> "Guard": ...


class KvMethods(Handle, Generic[Row, Rows, Change, Result]):
    """The base of `fdn.Kv` and `fdn.ClientKv`."""

    _WAIT_S: float  # the longest wait of one poll of a watch
    # The class of the result of `list`. Each subclass sets these two attributes.
    _LISTING: Callable[[Iterable[Any]], Any]

    def __init__(self, port: "Port") -> None:
        self._port = port
        self._ephemeral_keys = OwnEphemeralKeys()
        self._starting_watches = StartingWatches()

    def __repr__(self) -> str:
        return f"<key-value store timeout={self._port.timeout_s:g}s>"

    @overload
    async def get(
        self,
        key: str,
        *,
        returns: None = None,
        consistency: Consistency = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> Row | None: ...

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
                clock drift. `local` reads the node's copy, which may be stale.
            max_age: The maximum staleness of a `local` read.
            timeout: The time limit. None uses `calls.timeout_s`, or the client's timeout.
        """
        decode = None if returns is None else _decoder(returns)
        entries = (await self._ordered_read({"key": valid_text("the key", key)}, timeout, consistency, max_age))["rows"]
        if not entries:
            return None
        return entries[0] if decode is None else decode(key, entries[0].value)

    async def age(self, *, timeout: Duration | None = None) -> float:
        """Return the maximum staleness of `local` reads at the node, in seconds; infinity if unknown."""
        # Any key will do: only the reply's age is used.
        age_s: float | None = (await self._read({"key": ""}, timeout, "local"))["age_s"]
        return math.inf if age_s is None else age_s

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
    ) -> Rows: ...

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
    ) -> ValueDict[T]: ...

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
        The result has the attribute `revision`. A watch with `since=revision + 1` misses no later change.

        Args:
            prefix: The key prefix. An empty prefix selects all keys.
            start: The first key. To continue a listing, pass its last key plus a NUL character.
            limit: The maximum number of rows; 0 means no limit.
            returns: The type of the values. The result is then a dict of the decoded values by key.
            consistency: `linearizable` sees every acknowledged write. `lease` saves a round trip, and assumes bounded
                clock drift. `local` reads the node's copy, which may be stale.
            max_age: The maximum staleness of a `local` read.
            timeout: The time limit for each page.
        """
        decode = None if returns is None else _decoder(returns)
        read = functools.partial(self._ordered_read, timeout=timeout, consistency=consistency, max_age=max_age)
        found = [page async for page in pages(read, prefix, start, limit)]
        entries = [entry for page in found for entry in page["rows"]]
        listing = ValueDict({it.key: decode(it.key, it.value) for it in entries}) if decode else self._LISTING(entries)
        listing.revision = min(page["revision"] for page in found)
        return listing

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
            ttl: Delete the key after this duration, unless it is put again. None makes the key permanent.
            ephemeral: Delete the key when this node or client ends, or is silent for too long.
                The limit is `consensus.session_ttl_s` for a node, and 15 s for a client.
            guard: A held lock or other hold, for fencing. The store refuses the write if the hold has ended by then.
            timeout: The time limit. None uses `calls.timeout_s`, or the client's timeout.

        Raises:
            Conflict: `guard` was lost.
            BadRequest: The key or value has a wrong type or is too large, or the value would not read back equal.
        """
        if ephemeral:
            self._ephemeral_keys.note(valid_text("the key", key))
        try:
            data = encode_value(value, is_typed(value) and await self._may_omit(timeout))
            put = self._put(valid_text("the key", key), data, bool(ephemeral), ttl, guard, timeout)
            result = await self._starting_watches.before(put, is_write=True)
        except BadRequest as error:
            result = _oversized_result(error)
        return int(result.revision)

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
        The key keeps its expiry, its owner if it is ephemeral, and the stored fields that `kind` lacks.

        Args:
            key: The key, up to 1 KiB.
            kind: The type of the value, such as `int`, `list[str]`, a dataclass, a Struct or a pydantic model.
            function: Returns the new value. It may change its argument, which is a fresh copy.
            default: The argument of `function` for a missing key.
            ttl: Delete the key after this duration. None keeps its expiry. `math.inf` makes any key permanent.
            guard: A held lock or other hold, for fencing. The store refuses the write if the hold has ended by then.
            timeout: No attempt begins after this time. None uses `calls.timeout_s`, or the client's timeout.

        Raises:
            BadRequest: The stored or the new value does not fit `kind`, or stored fields would be lost.
            Conflict: `guard` was lost.
            DeadlineExceeded: Other writers kept winning. `facts["maybe_carried_out"]` is then false.
        """
        return await self._updates.run(key, kind, function, default, ttl=ttl, guard=guard, timeout=timeout)

    async def delete(
        self, key: str, *, prefix: bool = False, guard: "Guarding | None" = None, timeout: Duration | None = None
    ) -> Deletion:
        """Delete `key`, or with `prefix` all keys that begin with it.

        The result is the number of deleted keys, and has the attributes `count` and `revision`.
        A prefix spares fdn's own keys, unless it begins with `fdn.` or `fdn/`.

        Raises:
            Conflict: `guard` was lost.
        """
        deletion = {"op": "delete", "key": valid_text("the key", key), "prefix": prefix}
        try:
            commit = self._commit({"then": [deletion]}, None, guard, timeout)
            result: Any = await self._starting_watches.before(commit, is_write=True)
        except BadRequest as error:
            result = _oversized_result(error)
        self._ephemeral_keys.pop(key, None)
        count = result["count"]
        return Deletion._of(count, result["revision"])

    async def cas(
        self,
        key: str,
        value: Storable,
        *,
        ttl: Duration | None = None,
        revision: int | None = None,
        expected: Storable | None = None,
        ephemeral: bool | None = None,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> int:
        """Compare and set: write `key` only if it is unchanged. Return the new revision.

        Args:
            key: The key, up to 1 KiB.
            value: The value, up to 1 MiB: bytes, a string, or a dataclass, Struct or pydantic model, stored as JSON.
            ttl: Delete the key after this duration. None keeps its expiry. `math.inf` makes any key permanent.
            revision: The row's expected `modified` revision. Pass 0 to require a missing key.
            expected: The expected value, instead of `revision`. A typed value is compared with the decoded value.
            ephemeral: None keeps the key's owner. True or False replaces its owner and its expiry, as `put` does.
            guard: A held lock or other hold, for fencing. The store refuses the write if the hold has ended by then.
            timeout: The time limit. None uses `calls.timeout_s`, or the client's timeout.

        Raises:
            Conflict: The comparison failed, or `guard` was lost. After a failed comparison, `facts["row"]` is the
                current row or None.
            BadRequest: The call has both or neither of `revision` and `expected`.
        """
        when = cas_condition(key, revision, encode_compared(expected) if is_typed(expected) else expected)
        valid_text("the key", key)
        options: dict[str, Any] = {"ephemeral": ephemeral, "ttl": ttl, "guard": guard, "timeout": timeout}
        result = await self._write_if(when, value, **options)
        # The store compares bytes, and an equal value may have other JSON.
        if not result.succeeded and (stored := _stored_form(result.rows[0], expected)) is not None:
            result = await self._write_if(when | {"value": stored}, value, **options)
        if not result.succeeded:
            found = result.rows[0][0] if result.rows[0] else None
            now = "it does not exist" if found is None else f"it was changed at revision {found.modified}"
            text = f"{key!r} is not what was expected: {now}"
            conflict = Conflict(text, hint="read the key again, then retry", row=found)
            conflict._local_facts = ("row",)  # a handler's caller may lack the permission to read the key
            raise conflict
        return int(result.revision)

    async def txn(
        self,
        when: Iterable["Compare | Mapping[str, Any]"] = (),
        then: Iterable["Put | Delete | Get | Add | Mapping[str, Any]"] = (),
        otherwise: Iterable["Put | Delete | Get | Add | Mapping[str, Any]"] = (),
        *,
        ttl: Duration | None = None,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> Result:
        """Run an atomic transaction. Conditions and operations may also be dicts, as `fdn kv txn` takes them.

        The result is true if all conditions have held.

        Args:
            when: `fdn.Compare` conditions.
            then: The operations to run in order if all conditions hold: `fdn.Put`, `fdn.Delete`, `fdn.Get`, `fdn.Add`.
            otherwise: The operations to run if a condition fails.
            ttl: The lifetime of the keys that `fdn.Put` and `fdn.Add` write. `math.inf` makes them permanent.
                With None, `fdn.Put` makes its key permanent, and `fdn.Add` keeps the expiry.
            guard: A held lock or other hold, for fencing. The store refuses the write if the hold has ended by then.
            timeout: The time limit. None uses `calls.timeout_s`, or the client's timeout.

        Raises:
            Conflict: `guard` was lost.
            BadRequest: A key or value has a wrong type, or is too large. Or a dict has a field without effect.
        """
        steps = {
            "when": [await self._encoded_condition(it, timeout) for it in condition_maps(when)],
            "then": [await self._encoded_operation(it, timeout) for it in operation_maps(then)],
            "otherwise": [await self._encoded_operation(it, timeout) for it in operation_maps(otherwise)],
        }
        refuse_unused_fields(steps)
        result: Any = None
        try:
            result = await self._starting_watches.before(self._commit(steps, ttl, guard, timeout), is_write=True)
        finally:  # a write that has raised may still take effect; after a result, only its branch has run
            for step in steps["then" if result is None or result.succeeded else "otherwise"]:
                if step.get("ephemeral"):
                    self._ephemeral_keys.note(step.get("key", ""))
                elif result is not None and step["op"] in ("put", "delete"):
                    self._ephemeral_keys.pop(step["key"], None)
        return cast("Result", result)

    def watch(self, key: str = "", *, prefix: bool = True, since: int = 0) -> AsyncGenerator[Change]:
        """Iterate over the changes of a key or prefix.

        All watchers see the changes in one order, without gaps or duplicates. The watch survives node failures,
        and a cancelled read, such as a timeout of `asyncio.wait_for`.

        Args:
            key: The key or prefix.
            prefix: Pass False to watch only `key` itself.
            since: The first revision to report, usually the `revision` of a listing plus 1. With 0, the watch starts at
                this call.

        Raises:
            Compacted: The store has discarded changes that the watch has not reported, or was replaced.
        """
        return KeyChangeIterator(self, key, prefix, since)

    async def wait(
        self, key: str, wanted: Callable[[Row | None], bool], *, timeout: Duration | None = None
    ) -> Row | None:
        """Return the row of `key` as soon as `wanted(entry)` is true. The row of a missing key is None.

        With `timeout=0`, the key is read once.

        Raises:
            DeadlineExceeded: The condition did not hold within `timeout`.
        """
        valid_text("the key", key)
        limit_s = self._timeout(timeout)
        ends_at = self._port.steady() + limit_s
        if 0 <= limit_s <= _TICK_S:
            row: Row | None = next(iter((await self._read({"key": key}, None))["rows"]), None)
            if await self._updates.compute(wanted, row):
                return row
        since, must_read, cluster_id = 0, True, ""
        while (left_s := ends_at - self._port.steady()) > _TICK_S:
            try:
                if not must_read:
                    # `False`: watch the key itself, and not a prefix.
                    found = await self._next_changes(key, False, since, left_s)
                    entries: list[Row | None] = [change.now for change in found.changes]
                    # An empty reply may come from an older or empty store that has replaced this one.
                    former_id, cluster_id = cluster_id, getattr(found, "cluster_id", "")
                    must_read = bool(found.compacted) or not (entries or (is_cursor(since) and cluster_id == former_id))
                    since = 0 if found.compacted else found.next
                else:
                    page = await self._ordered_read({"key": key}, left_s)
                    entries = page["rows"] or [None]
                    since, must_read = since if is_cursor(since) else page["revision"] + 1, False
            except TimeoutError:
                break
            except Error as error:
                if not (since and self._port.may_recover(error)):
                    raise
                if not must_read:  # an outage has lasted to the end
                    break
                entries, must_read = [], False
            for entry in entries:
                if await self._updates.compute(wanted, entry):
                    return entry
        raise DeadlineExceeded(f"{key!r} did not reach the wanted state within {limit_s:g} s", hint="wait longer")

    @functools.cached_property
    def _updates(self) -> "KvUpdater":
        from fdn.coordination.key_value.updates import KvUpdater

        return KvUpdater(self)

    async def _may_omit(self, timeout: Duration | None) -> bool:
        """Return whether a write may mark a model's unset fields. An older member's `cas` compares bytes."""
        return imported("pydantic") is not None and await self._port.may_note(timeout)

    async def _encoded_operation(self, operation: dict[str, Any], timeout: Duration | None) -> dict[str, Any]:
        if "value" in operation:
            value = operation["value"]
            operation["value"] = encode_value(value, is_typed(value) and await self._may_omit(timeout))
        return operation

    async def _encoded_condition(self, condition: dict[str, Any], timeout: Duration | None) -> dict[str, Any]:
        """Encode a condition's value. The JSON of a model depends on its unset fields, so the key's own is used."""
        if (value := condition.get("value")) is None:  # the condition compares another property
            return condition
        data = encode_compared(value)
        if is_typed(value) and b"null" in data and imported("pydantic") and "key" in condition:
            with contextlib.suppress(Denied):  # a writer need not have the right to read
                data = _stored_form((await self._read({"key": condition["key"]}, timeout))["rows"], value) or data
        return condition | {"value": data}

    async def _write_if(self, when: dict[str, Any], value: Any, ephemeral: bool | None = None, **options: Any) -> Any:
        """Write the key of a condition, and keep as much of its lifetime as the caller has not stated.

        The `options` are those of `txn`. If the condition fails, the result has the key's row.
        """
        key, ttl = when["key"], options["ttl"]
        put = {"op": "put", "key": key, "value": value}
        transact: Any = functools.partial(self.txn, otherwise=[{"op": "get", "key": key}])
        if ephemeral is not None or is_permanent(ttl) or when.get("modified") == 0:
            return await transact([when], [put | {"ephemeral": bool(ephemeral)}], **options)
        if await self._port.may_note(options["timeout"]):  # a client learns of the confirmation in no other way
            return await transact([when], [put | {"op": "replace"}], **options)
        reads = [{"op": "get", "key": it} for it in lifetime_keys(key)]
        while (result := await transact([when], reads, timeout=options["timeout"])).succeeded:
            rows = {row.key: row for found in result.rows for row in found}
            if rows[key].session and key not in self._ephemeral_keys:
                raise unconfirmed_error(key)
            writes = [put | {"ephemeral": bool(rows[key].session)}]
            if ttl is None and (record := current_expiry(rows, key)):
                writes.append({"op": "put", "key": record.key, "value": record.value})
            result = await transact([{"key": key, "modified": rows[key].modified}], writes, **options)
            if result.succeeded or "modified" in when:
                break
        return result

    def _timeout(self, timeout: Duration | None) -> float:
        return self._port.timeout_s if timeout is None else to_seconds("timeout", timeout)

    @staticmethod
    def _compacted_error(since: int, oldest: int) -> Compacted:
        return Compacted(
            f"changes from revision {since} on are not kept any more",
            hint=f"call kv.list, and watch with since=listing.revision + 1; {oldest} is the oldest",
            oldest=oldest,
        )

    @staticmethod
    def _replaced_error(message: str) -> Compacted:
        return Compacted(message, hint="call kv.list, and watch with since=listing.revision + 1", oldest=0)

    def _ordered_read(
        self, wanted: dict[str, Any], timeout: Duration | None, consistency: str = "linearizable", max_age: Any = None
    ) -> Awaitable[dict[str, Any]]:
        """Read, so that every earlier `watch` call reports all changes after this read."""
        read = self._read(wanted, timeout=timeout, consistency=consistency, max_age=max_age)
        return read if consistency == "local" else self._starting_watches.before(read, is_write=False)

    def _put(self, key: str, value: bytes, ephemeral: bool, *options: Any) -> Awaitable[Any]:
        """Commit one write, with the `options` of `_commit`."""
        return self._commit({"then": [{"op": "put", "key": key, "value": value, "ephemeral": ephemeral}]}, *options)

    async def _next_changes(self, key: str, prefix: bool, since: int, timeout_s: float = math.inf) -> Any:
        """Return the next reply to a poll, retrying through outages. It may hold no change."""
        poll = functools.partial(self._poll, key, prefix, since)
        return await self._port.poll(poll, timeout_s=timeout_s, wait_s=self._WAIT_S)

    async def _next_revisions(self, key: str, prefix: bool, since: int) -> Any:
        """Return the next reply to a poll. Read a revision that exceeds one message in pages."""
        try:
            return await self._next_changes(key, prefix, since)
        except BadRequest as error:
            if reason_of(error) != "too_large":
                raise
        return await self._read_pages(key, prefix, since)

    async def _read_pages(self, key: str, prefix: bool, since: int) -> Any:
        changes: list[Any] = []
        skip = 0
        while True:
            page = await self._port.poll(
                functools.partial(self._poll, key, prefix, since, skip=skip), wait_s=self._WAIT_S
            )
            if page.compacted:
                return page
            changes += page.changes
            # `skip` is 0 after the revision's last page.
            if not (skip := page.skip):
                return AttributeDict(changes=changes, next=page.next, compacted=0)

    # -- the access to consensus, which a subclass implements

    @abc.abstractmethod
    async def _read(
        self, wanted: dict[str, Any], timeout: Duration | None, consistency: str = ..., max_age: Duration | None = ...
    ) -> dict[str, Any]:
        """Return `rows`, `revision` and `age_s` for the fields of an `fdn.Get`."""

    @abc.abstractmethod
    async def _commit(
        self, steps: dict[str, Any], ttl: Duration | None, guard: Any, timeout: Duration | None
    ) -> Result:
        """Execute a transaction at most once. `steps` holds the maps of `when`, `then` and `otherwise`."""

    @abc.abstractmethod
    async def _poll(self, key: str, prefix: bool, since: int, wait_s: float | None, skip: int | None = None) -> Any:
        """Wait for changes, unless `wait_s` is None.

        The reply has the attributes `changes`, `next` and `compacted`, and `skip` for a page.
        """

    @abc.abstractmethod
    async def _next_revision(self, key: str, prefix: bool) -> int:
        """Return the revision at which a watch without `since` starts."""


def _oversized_result(error: BadRequest) -> Any:
    """Return `count` and `revision` of a write whose previous entries exceed one message. Raise any other error."""
    if reason_of(error) != "too_large" or "count" not in error.facts:
        raise error
    return AttributeDict(error.facts)


def _stored_form(rows: Any, value: Any) -> bytes | None:
    """Return the bytes of a key's row if they decode to the typed `value`, or else None."""
    if not (rows and is_typed(value)):
        return None
    from fdn.coordination.key_value.unknown_fields import is_stored_form  # here, because it loads msgspec

    return rows[0].value if is_stored_form(rows[0].value, value) else None


def _decoder(returns: Any) -> Callable[[str, bytes], Any]:
    from fdn.messages.kv_codec import kv_value_decoder  # here, because it loads msgspec

    return kv_value_decoder(returns)
