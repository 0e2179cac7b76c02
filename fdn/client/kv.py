"""The cluster's key-value store for thin clients: the same verbs for both drivers.

What changes it carries a number within a session of the client's own, so that it is asked again when its node dies, and
carried out once.
"""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from typing import Any, Final

from fdn.client.verbs import Steps, Verbs, node_timeout_s, resolved
from fdn.coordination.paging import Pager, is_oversized
from fdn.coordination.session import SessionRequests
from fdn.durations import Duration, to_seconds
from fdn.errors import BadRequest, Conflict, DeadlineExceeded, Error
from fdn.tables import AttributeDict, TableList

__all__ = ("ClientKv",)

_SESSION_TTL_S: Final = 600.0  # it is not renewed: an idle client begins another one
_TRIES: Final = 16  # through other nodes, within the timeout
_WAIT_S: Final = 5.0  # of one request of a watch
_AGAIN_S: Final = 0.2  # before a failed request of a watch is repeated


class ClientKv:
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
    ) -> None:
        self._do = do
        self._verbs = verbs
        self._clock = clock
        self._adapt = adapt  # makes a coroutine or an async iterator block
        self._session: SessionRequests | None = None
        self._ends_at = 0.0

    def __repr__(self) -> str:
        return f"<key-value store timeout={self._verbs.timeout_s:g}s>"

    def get(
        self,
        key: str,
        *,
        consistency: str = "linearizable",
        max_age: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Return the row of `key`, or None. See `fdn.Kv.get`."""
        return self._do(self._get(key, _freshness(consistency, max_age), timeout))

    def age(self, *, timeout: Duration | None = None) -> Any:
        """Return the maximum staleness of `local` reads at the connected node, in seconds; infinity if unknown."""
        return self._do(self._age(timeout))

    def list(
        self,
        prefix: str = "",
        *,
        start: str = "",
        limit: int = 0,
        consistency: str = "linearizable",
        max_age: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Return a list of the rows whose keys begin with `prefix`. See `fdn.Kv.list`."""
        return self._do(self._list(prefix, Pager(start, limit), _freshness(consistency, max_age), timeout))

    def put(self, key: str, value: bytes | str, *, guard: Any = None, timeout: Duration | None = None) -> Any:
        """Set `key`, and return the revision of the change. See `fdn.Kv.put`."""
        return self._do(self._change({"op": "put", "key": key, "value": value}, guard, timeout))

    def delete(self, key: str, *, prefix: bool = False, guard: Any = None, timeout: Duration | None = None) -> Any:
        """Delete `key`, or with `prefix` all keys that begin with it. Return the revision of the change.

        `node.kv.delete` returns the number of deleted keys instead. On both, `txn(then=[fdn.Delete(key)])` returns
        `count` and `revision`.
        """
        return self._do(self._change({"op": "delete", "key": key, "prefix": prefix}, guard, timeout))

    def cas(
        self,
        key: str,
        value: bytes | str,
        *,
        revision: int | None = None,
        expected: bytes | str | None = None,
        guard: Any = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Compare and set `key`. Return the new revision, or raise `Conflict`. See `fdn.Kv.cas`."""
        return self._do(self._cas(key, value, revision, expected, guard, timeout))

    def txn(
        self,
        when: Iterable[Any] = (),
        then: Iterable[Any] = (),
        otherwise: Iterable[Any] = (),
        *,
        guard: Any = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Run a transaction. Its result has `succeeded`, `rows`, `count` and `revision`. See `fdn.Kv.txn`."""
        return self._do(
            self._txn([*map(_as_map, when)], [*map(_as_map, then)], [*map(_as_map, otherwise)], guard, timeout)
        )

    def watch(self, key: str = "", *, prefix: bool = True, since: int = 0) -> Any:
        """Iterate over the changes of a key or prefix. The watch survives reconnects. See `fdn.Kv.watch`."""
        return self._adapt(self._watch(key, prefix, since))

    def wait(self, key: str, wanted: Callable[[Any], bool], *, timeout: Duration | None = None) -> Any:
        """Return the row of `key` as soon as `wanted(row)` is true. See `fdn.Kv.wait`."""
        limit = self._verbs.timeout_s if timeout is None else to_seconds("timeout", timeout)
        return self._adapt(self._wait(key, wanted, limit))

    async def _watch(self, key: str, prefix: bool, since: int) -> AsyncIterator[AttributeDict]:
        if not since:  # a request that is repeated after a reconnect must start at the same revision
            first = {"key": key, "prefix": prefix, "limit": 1}
            since = (await resolved(self._do(self._ask("fdn.kv.get", first, None))))["revision"] + 1
        while True:
            found = await resolved(self._do(self._changes(key, prefix, since, _WAIT_S)))
            if found["compacted"]:
                from fdn.coordination.kv import compacted

                raise compacted(since, found["compacted"])
            for change in found["changes"]:
                yield AttributeDict(change, now=_row(change["now"]), before=_row(change["before"]))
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

    def _get(self, key: str, freshness: dict[str, Any], timeout: Duration | None) -> Steps[Any]:
        rows = yield from self._read({"key": key, **freshness}, timeout)
        return rows[0] if rows else None

    def _list(self, prefix: str, pager: Pager, freshness: dict[str, Any], timeout: Duration | None) -> Steps[Any]:
        rows: TableList[AttributeDict] = TableList()
        while pager.size:
            wanted = {"key": prefix, "prefix": True, "start": pager.start, "limit": pager.size, **freshness}
            try:
                page = yield from self._read(wanted, timeout)
            except Error as error:
                pager.on_error(error)
            else:
                rows += page
                pager.on_page(len(page), page[-1]["key"] if page else "")
        return rows

    def _read(self, wanted: dict[str, Any], timeout: Duration | None) -> Steps[Any]:
        answer = yield from self._ask("fdn.kv.get", wanted, timeout)
        return [*map(AttributeDict, answer["rows"])]

    def _change(self, operation: dict[str, Any], guard: Any, timeout: Duration | None) -> Steps[Any]:
        try:
            done = yield from self._txn([], [operation], [], guard, timeout)
        except BadRequest as error:
            if not is_oversized(error) or "revision" not in error.facts:
                raise
            done = error.facts
        return done["revision"]

    def _cas(
        self,
        key: str,
        value: bytes | str,
        revision: int | None,
        expected: bytes | str | None,
        guard: Any,
        timeout: Duration | None,
    ) -> Steps[Any]:
        if (revision is None) == (expected is None):
            raise BadRequest(f"cas({key!r}) needs either revision= or expected=")
        if revision is not None and revision < 0:
            raise BadRequest(
                f"revision={revision}", hint="expected a row's revision, or 0 for a key that does not exist"
            )
        when, put = {"key": key, "modified": revision, "value": expected}, {"op": "put", "key": key, "value": value}
        done = yield from self._txn([when], [put], [{"op": "get", "key": key}], guard, timeout)
        if not done["succeeded"]:
            row = next(iter(done["rows"][0]), None)
            why = "has another value" if revision is None else f"was not changed last at revision {revision}"
            raise Conflict(f"{key!r} {why}", hint="read the key again", row=row)
        return done["revision"]

    def _txn(self, when: Any, then: Any, otherwise: Any, guard: Any, timeout: Duration | None) -> Steps[Any]:
        wanted = {"when": when, "then": then, "otherwise": otherwise}
        if guard is not None:
            wanted["guards"] = [{"kind": str(guard.guard.kind), "name": guard.guard.name, "token": guard.guard.token}]
        if self._session is None or self._session.full or self._clock() > self._ends_at:
            ends_at = self._clock() + _SESSION_TTL_S / 2
            number = yield from self._ask("fdn.session.open", {"owner": "client", "ttl_s": _SESSION_TTL_S}, timeout)
            self._session, self._ends_at = SessionRequests(number), ends_at
        session = self._session
        sequence = session.begin()
        numbered = {"session": session.handle, "sequence": sequence, "acknowledged": session.acknowledged}
        try:
            done = yield from self._ask("fdn.kv.txn", wanted | numbered, timeout)
            return AttributeDict(done, rows=[[*map(AttributeDict, rows)] for rows in done["rows"]])
        except Conflict as conflict:
            if conflict.facts.get("maybe_carried_out") and self._session is session:
                self._session = None  # the cluster does not know it any more
            raise
        finally:
            session.end(sequence)

    def _ask(self, request: str, payload: dict[str, Any], timeout: Duration | None, retry: int = _TRIES) -> Steps[Any]:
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


def _row(row: Mapping[str, Any] | None) -> AttributeDict | None:
    return None if row is None else AttributeDict(row)


def _as_map(part: Any) -> Any:
    """Convert `fdn.Compare`, `fdn.Put` and the like. Defaults are left out, because older nodes lack some fields."""
    if not hasattr(part, "__struct_fields__"):
        return part
    if hasattr(part, "operator"):
        name, operator = part.property.name.lower(), part.operator.name.lower()
        condition = {"key": part.key, name: part.value if name == "value" else part.number}
        return condition if operator == "equal" else condition | {"operator": operator}
    fields = {name: getattr(part, name) for name in part.__struct_fields__}
    given = {name: value for name, value in fields.items() if value or name not in ("start", "limit")}
    return {"op": type(part).__name__.lower(), **given}
