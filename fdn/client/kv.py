"""The cluster's key-value store for thin clients: the same verbs for both drivers.

What changes it carries a number within a session of the client's own, so that it is asked again when its node dies, and
carried out once.
"""

import builtins
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeVar, overload

from fdn.client.verbs import Steps, Verbs, node_timeout_s, resolved
from fdn.coordination.key_value.paging import Pager, is_oversized
from fdn.coordination.key_value.rows import (
    Storable,
    cas_condition,
    condition_maps,
    guard_of,
    operation_maps,
    ttl_seconds,
    warn_of_ignored_fields,
)
from fdn.coordination.requests.session import SessionRequests
from fdn.errors import BadRequest, Conflict, DeadlineExceeded, Error, VersionMismatch
from fdn.handle import Handle
from fdn.values.durations import Duration, to_seconds
from fdn.values.raw_values import valid_text
from fdn.values.tables import AttributeDict, TableList

if TYPE_CHECKING:
    from typing_extensions import TypeForm

    from fdn.consensus.machine import Add, Compare, Delete, Get, Put
    from fdn.coordination.key_value.kv import Consistency, Guarding
    from fdn.coordination.key_value.updates import Updates

__all__ = ("ClientChange", "ClientKv", "ClientRow", "ClientTxnResult")

T = TypeVar("T")
_SESSION_TTL_S: Final = 600.0  # it is not renewed: an idle client begins another one
_TRIES: Final = 16  # through other nodes, within the timeout
_WAIT_S: Final = 5.0  # of one request of a watch
_AGAIN_S: Final = 0.2  # before a failed request of a watch is repeated


class ClientRow(AttributeDict):
    """A row as a client receives it: a dict with the fields of `fdn.KeyValue`, which are also attributes."""

    __slots__ = ()
    key: str  # the key
    value: bytes  # the stored bytes
    created: int  # the revision that created the key
    modified: int  # the revision of the last write
    version: int  # the number of writes since creation
    session: int  # the session that owns an ephemeral key, or 0


class ClientChange(AttributeDict):
    """A change as a client receives it: a dict with the fields of `fdn.KeyChange`, which are also attributes."""

    __slots__ = ()
    revision: int  # the revision of the change
    key: str  # the key
    now: ClientRow | None  # the new row; None after a deletion
    before: ClientRow | None  # the previous row; None for a new key


class ClientTxnResult(AttributeDict):
    """A client's result of a transaction: a dict with the fields of `fdn.TxnResult`, which are also attributes."""

    __slots__ = ()
    succeeded: bool  # whether all conditions held
    rows: list[list[ClientRow]]  # the rows of each operation
    count: int  # the number of keys that the operations found
    revision: int  # the store's revision after the transaction


class ClientKv(Handle):
    """The key-value store of a client: `client.kv`. Await each method on `fdn.Client`; `fdn.sync.Client` blocks.

    Rows, changes and transaction results are dicts that also allow attribute access: `row.value` is `row["value"]`.
    They have the fields of `fdn.KeyValue`, `fdn.KeyChange` and `fdn.TxnResult`.
    """

    def __init__(
        self,
        do: Callable[[Steps[Any]], Any],
        verbs: Verbs,
        clock: Callable[[], float],
        adapt: Callable[[Any], Any] = lambda awaited: awaited,
        blocks: bool = False,
    ) -> None:
        self._do: Callable[[Steps[Any]], Coroutine[Any, Any, Any]] = do  # a blocking client returns the result
        self._blocks = blocks
        self._updates: Updates | None = None
        self._verbs = verbs
        self._clock = clock
        self._adapt = adapt  # makes a coroutine or an async iterator block
        self._session: SessionRequests | None = None
        self._ends_at = 0.0

    def __repr__(self) -> str:
        return f"<key-value store timeout={self._verbs.timeout_s:g}s>"

    @overload
    def get(
        self,
        key: str,
        *,
        returns: None = None,
        consistency: "Consistency" = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> Coroutine[object, None, ClientRow | None]: ...

    @overload
    def get(
        self,
        key: str,
        *,
        returns: "TypeForm[T]",
        consistency: "Consistency" = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> Coroutine[object, None, T | None]: ...

    def get(
        self,
        key: str,
        *,
        returns: Any = None,
        consistency: "Consistency" = "linearizable",
        max_age: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Return the row of `key`, or None. See `fdn.Kv.get`."""
        return self._do(self._get(key, returns, _freshness(consistency, max_age), timeout))

    def age(self, *, timeout: Duration | None = None) -> Coroutine[object, None, float]:
        """Return the maximum staleness of `local` reads at the connected node, in seconds; infinity if unknown."""
        return self._do(self._age(timeout))

    @overload
    def list(
        self,
        prefix: str = ...,
        *,
        start: str = ...,
        limit: int = ...,
        returns: None = None,
        consistency: "Consistency" = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> Coroutine[object, None, builtins.list[ClientRow]]: ...

    @overload
    def list(
        self,
        prefix: str = ...,
        *,
        start: str = ...,
        limit: int = ...,
        returns: "TypeForm[T]",
        consistency: "Consistency" = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> Coroutine[object, None, dict[str, T]]: ...

    def list(
        self,
        prefix: str = "",
        *,
        start: str = "",
        limit: int = 0,
        returns: Any = None,
        consistency: "Consistency" = "linearizable",
        max_age: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Return a list of the rows whose keys begin with `prefix`. See `fdn.Kv.list`."""
        return self._do(self._list(prefix, Pager(start, limit), returns, _freshness(consistency, max_age), timeout))

    def put(
        self,
        key: str,
        value: Storable,
        *,
        ttl: Duration | None = None,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> Coroutine[object, None, int]:
        """Set `key`, and return the revision of the change. See `fdn.Kv.put`."""
        return self._do(self._change({"op": "put", "key": key, "value": value}, ttl, guard, timeout))

    @overload
    def update(
        self,
        key: str,
        kind: "TypeForm[T]",
        function: Callable[[T | None], T | Awaitable[T]],
        *,
        default: None = None,
        ttl: Duration | None = None,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> Coroutine[object, None, T]: ...

    @overload
    def update(
        self,
        key: str,
        kind: "TypeForm[T]",
        function: Callable[[T], T | Awaitable[T]],
        *,
        default: T,
        ttl: Duration | None = None,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> Coroutine[object, None, T]: ...

    def update(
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
        """Replace the value of `key` atomically with `function(value)`, and return it. See `fdn.Kv.update`."""
        if self._updates is None:
            from fdn.coordination.key_value.updates import Updates

            self._updates = Updates(self._clock, self._blocks, self._verbs.warnings)
        updating = self._updates.run(
            key,
            kind,
            function,
            default,
            self._verbs.timeout_s if timeout is None else to_seconds("timeout", timeout),
            lambda left_s: resolved(self.get(key, timeout=left_s)),
            lambda *steps: resolved(self.txn(*steps, ttl=ttl, guard=guard, timeout=timeout)),
            has_ttl=ttl is not None,
        )
        return self._adapt(updating)

    def delete(
        self, key: str, *, prefix: bool = False, guard: "Guarding | None" = None, timeout: Duration | None = None
    ) -> Coroutine[object, None, int]:
        """Delete `key`, or with `prefix` all keys that begin with it. Return the revision of the change.

        `node.kv.delete` returns the number of deleted keys instead. On both, `txn(then=[fdn.Delete(key)])` returns
        `count` and `revision`.
        """
        return self._do(self._change({"op": "delete", "key": key, "prefix": prefix}, None, guard, timeout))

    def cas(
        self,
        key: str,
        value: Storable,
        *,
        ttl: Duration | None = None,
        revision: int | None = None,
        expected: Storable | None = None,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> Coroutine[object, None, int]:
        """Compare and set `key`. Return the new revision, or raise `Conflict`. See `fdn.Kv.cas`."""
        return self._do(self._cas(key, value, revision, expected, ttl, guard, timeout))

    def txn(
        self,
        when: Iterable["Compare | Mapping[str, Any]"] = (),
        then: Iterable["Put | Delete | Get | Add | Mapping[str, Any]"] = (),
        otherwise: Iterable["Put | Delete | Get | Add | Mapping[str, Any]"] = (),
        *,
        ttl: Duration | None = None,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> Coroutine[object, None, ClientTxnResult]:
        """Run a transaction. Its result has `succeeded`, `rows`, `count` and `revision`. See `fdn.Kv.txn`."""
        return self._do(self._txn(when, then, otherwise, ttl, guard, timeout))

    def watch(self, key: str = "", *, prefix: bool = True, since: int = 0) -> AsyncGenerator[ClientChange, None]:
        """Iterate over the changes of a key or prefix. The watch survives reconnects. See `fdn.Kv.watch`."""
        changes: AsyncGenerator[ClientChange, None] = self._adapt(self._watch(key, prefix, since))
        return changes

    def wait(
        self, key: str, wanted: Callable[[ClientRow | None], bool], *, timeout: Duration | None = None
    ) -> Coroutine[object, None, ClientRow | None]:
        """Return the row of `key` as soon as `wanted(row)` is true. See `fdn.Kv.wait`."""
        limit = self._verbs.timeout_s if timeout is None else to_seconds("timeout", timeout)
        waiting: Coroutine[Any, Any, ClientRow | None] = self._adapt(self._wait(key, wanted, limit))
        return waiting

    async def _watch(self, key: str, prefix: bool, since: int) -> AsyncGenerator[ClientChange, None]:
        if not since:  # a request that is repeated after a reconnect must start at the same revision
            first = {"key": key, "prefix": prefix, "limit": 1}
            since = (await resolved(self._do(self._ask("fdn.kv.get", first, None))))["revision"] + 1
        while True:
            found = await resolved(self._do(self._changes(key, prefix, since, _WAIT_S)))
            if found["compacted"]:
                from fdn.coordination.key_value.kv import compacted

                raise compacted(since, found["compacted"])
            for change in found["changes"]:
                yield ClientChange(change, now=_row(change["now"]), before=_row(change["before"]))
            since = found["next"]
            await resolved(self._do(self._verbs.pause_watch(0)))

    async def _wait(self, key: str, wanted: Callable[[Any], bool], limit: float) -> Any:
        ends_at, since = self._clock() + limit, 0
        while (left_s := ends_at - self._clock()) > 0:
            if since:
                found = await resolved(self._do(self._changes(key, False, since, min(left_s, _WAIT_S))))
                rows, since = [change["now"] for change in found["changes"]], 0 if found["compacted"] else found["next"]
            else:
                found = await resolved(self._do(self._ask("fdn.kv.get", {"key": key}, left_s)))
                rows, since = found["rows"] or [None], found["revision"] + 1
            for row in map(_row, rows):
                if wanted(row):
                    return row
        raise DeadlineExceeded(f"{key!r} did not reach the wanted state within {limit:g} s", hint="wait longer")

    def _changes(self, key: str, prefix: bool, since: int, wait_s: float) -> Steps[Any]:
        """Make one request of a watch. An outage yields no changes."""
        wanted = {"key": key, "prefix": prefix, "since": since, "wait_s": wait_s}
        try:
            return (yield from self._ask("fdn.kv.watch", wanted, 1.25 * wait_s, retry=0))
        except Error as error:
            if not self._verbs.outlasts(error):
                raise
        yield from self._verbs.pause_watch(min(wait_s, _AGAIN_S))
        return {"changes": (), "next": since, "compacted": 0}

    def _age(self, timeout: Duration | None) -> Steps[float]:
        answer = yield from self._ask("fdn.kv.get", {"consistency": "local"}, timeout)
        return float("inf" if answer["age_s"] is None else answer["age_s"])

    def _get(self, key: str, returns: Any, freshness: dict[str, Any], timeout: Duration | None) -> Steps[Any]:
        decode = _decoder(returns)
        rows = yield from self._read({"key": key, **freshness}, timeout)
        if not rows:
            return None
        return rows[0] if decode is None else decode(key, rows[0].value)

    def _list(
        self, prefix: str, pager: Pager, returns: Any, freshness: dict[str, Any], timeout: Duration | None
    ) -> Steps[Any]:
        decode = _decoder(returns)
        valid_text("the prefix", prefix)
        rows: TableList[ClientRow] = TableList()
        while pager.size:
            wanted = {"key": prefix, "prefix": True, "start": pager.start, "limit": pager.size, **freshness}
            try:
                page = yield from self._read(wanted, timeout)
            except Error as error:
                pager.on_error(error)
            else:
                rows += pager.on_rows(page, prefix)
        return rows if decode is None else {row.key: decode(row.key, row.value) for row in rows}

    def _read(self, wanted: dict[str, Any], timeout: Duration | None) -> Steps[Any]:
        answer = yield from self._ask("fdn.kv.get", wanted, timeout)
        return [*map(ClientRow, answer["rows"])]

    def _change(
        self, operation: dict[str, Any], ttl: Duration | None, guard: Any, timeout: Duration | None
    ) -> Steps[Any]:
        try:
            done = yield from self._txn([], [operation], [], ttl, guard, timeout)
        except BadRequest as error:
            if not is_oversized(error) or "revision" not in error.facts:
                raise
            done = error.facts
        return done["revision"]

    def _cas(
        self,
        key: str,
        value: Storable,
        revision: int | None,
        expected: Storable | None,
        ttl: Duration | None,
        guard: Any,
        timeout: Duration | None,
    ) -> Steps[Any]:
        when, put = cas_condition(key, revision, expected), {"op": "put", "key": key, "value": value}
        done = yield from self._txn([when], [put], [{"op": "get", "key": key}], ttl, guard, timeout)
        if not done["succeeded"]:
            row = next(iter(done["rows"][0]), None)
            why = "has another value" if revision is None else f"was not changed last at revision {revision}"
            raise Conflict(f"{key!r} {why}", hint="read the key again", row=row)
        return done["revision"]

    def _txn(
        self, when: Any, then: Any, otherwise: Any, ttl: Duration | None, guard: Any, timeout: Duration | None
    ) -> Steps[Any]:
        wanted: dict[str, Any] = {
            "when": condition_maps(when),
            "then": operation_maps(then),
            "otherwise": operation_maps(otherwise),
        }
        warn_of_ignored_fields(wanted.values(), lambda: self._verbs.warnings)
        if (ttl_s := ttl_seconds(ttl)) is not None:
            wanted["ttl_s"] = ttl_s
        if guard is not None:
            fence = guard_of(guard)
            wanted["guards"] = [{"kind": str(fence.kind), "name": fence.name, "token": fence.token}]
        if self._session is None or self._session.full or self._clock() > self._ends_at:
            ends_at = self._clock() + _SESSION_TTL_S / 2
            number = yield from self._ask("fdn.session.open", {"owner": "client", "ttl_s": _SESSION_TTL_S}, timeout)
            self._session, self._ends_at = SessionRequests(number), ends_at
        session = self._session
        sequence = session.begin()
        numbered = {"session": session.handle, "sequence": sequence, "acknowledged": session.acknowledged}
        try:
            done = yield from self._ask("fdn.kv.txn", wanted | numbered, timeout)
            return ClientTxnResult(done, rows=[[*map(ClientRow, rows)] for rows in done["rows"]])
        except Conflict as conflict:
            if conflict.facts.get("maybe_carried_out") and self._session is session:
                self._session = None  # the cluster does not know it any more
            raise
        except BadRequest as refusal:
            if ttl_s is not None and "`ttl_s`" in refusal.message:  # version 0.1.0 names the field that it lacks
                raise VersionMismatch("the connected node is too old for ttl=", hint="upgrade that node") from refusal
            raise
        finally:
            session.end(sequence)

    def _ask(self, request: str, payload: dict[str, Any], timeout: Duration | None, retry: int = _TRIES) -> Steps[Any]:
        valid_text("the key", payload.get("key", ""))
        payload["timeout_s"] = node_timeout_s(
            self._verbs.timeout_s if timeout is None else to_seconds("timeout", timeout)
        )
        return (
            yield from self._verbs.call(
                request, payload, timeout=timeout, headers=None, retry=retry, channel="coordination"
            )
        )


def _freshness(consistency: str, max_age: Duration | None) -> dict[str, Any]:
    return {"consistency": consistency, "max_age_s": to_seconds("max_age", max_age) or 0.0}


def _row(row: Mapping[str, Any] | None) -> ClientRow | None:
    return None if row is None else ClientRow(row)


def _decoder(returns: Any) -> Callable[[str, bytes], Any] | None:
    if returns is None:
        return None
    from fdn.messages.row_codec import row_decoder  # a script with plain values does not load msgspec

    return row_decoder(returns)
