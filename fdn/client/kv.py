"""The cluster's key-value store for thin clients: the same verbs for both drivers.

What changes it carries a number within a session of the client's own, so that it is asked again when its node dies, and
carried out once.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from fdn.client.verbs import Steps, Verbs
from fdn.coordination.paging import Pager, is_oversized
from fdn.coordination.session import SessionRequests
from fdn.durations import Duration, to_seconds
from fdn.errors import BadRequest, Conflict, Error

__all__ = ("ClientKv",)

_SESSION_TTL_S: Final = 600.0  # it is not renewed: an idle client begins another one
_TRIES: Final = 16  # through other nodes, within the timeout


class ClientKv:
    """See the module. With `fdn.Client` each verb is awaited; with `fdn.sync.Client` it returns the result.

    Rows are maps of `key`, `value` (bytes), `created`, `modified` (revisions) and `version`.

    Args:
        do: Runs a verb: the driver's.
        verbs: The client's.
        clock: Monotonic seconds.
    """

    def __init__(self, do: Callable[[Steps[Any]], Any], verbs: Verbs, clock: Callable[[], float]) -> None:
        self._do = do
        self._verbs = verbs
        self._clock = clock
        self._session: SessionRequests | None = None
        self._ends_at = 0.0

    def get(self, key: str, *, consistency: str = "linearizable", timeout: Duration | None = None) -> Any:
        """A key's row, or None. See `fdn.coordination.kv.Kv.get`."""
        return self._do(self._get(key, consistency, timeout))

    def list(self, prefix: str = "", *, start: str = "", limit: int = 0, timeout: Duration | None = None) -> Any:
        """The rows of all keys that begin with `prefix`, or the first `limit`. `timeout` applies to each page."""
        return self._do(self._list(prefix, Pager(start, limit), timeout))

    def put(self, key: str, value: bytes | str, *, timeout: Duration | None = None) -> Any:
        """Set a key; the revision of the change."""
        return self._do(self._change({"op": "put", "key": key, "value": value}, timeout))

    def delete(self, key: str, *, prefix: bool = False, timeout: Duration | None = None) -> Any:
        """Remove a key, or all that begin with it; the revision of the change."""
        return self._do(self._change({"op": "delete", "key": key, "prefix": prefix}, timeout))

    def cas(self, key: str, value: bytes | str, *, revision: int, timeout: Duration | None = None) -> Any:
        """Set a key only if it was changed last at `revision`, 0 if there is to be none; raises `Conflict` if not."""
        return self._do(self._cas(key, value, revision, timeout))

    def txn(
        self,
        when: Iterable[Mapping[str, Any]] = (),
        then: Iterable[Mapping[str, Any]] = (),
        otherwise: Iterable[Mapping[str, Any]] = (),
        *,
        timeout: Duration | None = None,
    ) -> Any:
        """Several changes at once, as `fdn.kv.txn` takes them; a map of `succeeded`, `rows`, `count` and `revision`."""
        return self._do(self._txn([*when], [*then], [*otherwise], timeout))

    def _get(self, key: str, consistency: str, timeout: Duration | None) -> Steps[Any]:
        rows = yield from self._read({"key": key, "consistency": consistency}, timeout)
        return rows[0] if rows else None

    def _list(self, prefix: str, pager: Pager, timeout: Duration | None) -> Steps[Any]:
        rows = []
        while pager.size:
            wanted = {"key": prefix, "prefix": True, "start": pager.start, "limit": pager.size}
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
        return answer["rows"]

    def _change(self, operation: dict[str, Any], timeout: Duration | None) -> Steps[Any]:
        try:
            done = yield from self._txn([], [operation], [], timeout)
        except BadRequest as error:
            if not is_oversized(error) or "revision" not in error.facts:
                raise
            done = error.facts
        return done["revision"]

    def _cas(self, key: str, value: bytes | str, revision: int, timeout: Duration | None) -> Steps[Any]:
        if revision < 0:
            raise BadRequest(f"revision={revision}", hint="expected that of a row, or 0 for a key that there is not")
        when, put = {"key": key, "modified": revision}, {"op": "put", "key": key, "value": value}
        done = yield from self._txn([when], [put], [{"op": "get", "key": key}], timeout)
        if not done["succeeded"]:
            row = next(iter(done["rows"][0]), None)
            raise Conflict(f"{key!r} was not changed last at revision {revision}", hint="read it anew", row=row)
        return done["revision"]

    def _txn(self, when: Any, then: Any, otherwise: Any, timeout: Duration | None) -> Steps[Any]:
        if self._session is None or self._session.full or self._clock() > self._ends_at:
            ends_at = self._clock() + _SESSION_TTL_S / 2
            number = yield from self._ask("fdn.session.open", {"owner": "client", "ttl_s": _SESSION_TTL_S}, timeout)
            self._session, self._ends_at = SessionRequests(number), ends_at
        session = self._session
        sequence = session.begin()
        numbered = {"session": session.handle, "sequence": sequence, "acknowledged": session.acknowledged}
        try:
            return (
                yield from self._ask(
                    "fdn.kv.txn", {"when": when, "then": then, "otherwise": otherwise, **numbered}, timeout
                )
            )
        except Conflict as conflict:
            if conflict.facts.get("maybe_carried_out") and self._session is session:
                self._session = None  # the cluster does not know it any more
            raise
        finally:
            session.end(sequence)

    def _ask(self, request: str, payload: dict[str, Any], timeout: Duration | None) -> Steps[Any]:
        # The node gives up a moment earlier: its error says who is missing.
        payload["timeout_s"] = 0.9 * (self._verbs.timeout_s if timeout is None else to_seconds("timeout", timeout))
        return (
            yield from self._verbs.call(
                request, payload, timeout=timeout, headers=None, retry=_TRIES, channel="coordination"
            )
        )
