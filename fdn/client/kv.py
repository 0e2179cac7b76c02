"""`client.kv`: the key-value store over system requests. `fdn.coordination.key_value.verbs` holds the verbs.

Each transaction has a number in a session of the client's own. So it may go to another node after a failure, and is
carried out once.
"""

import functools
import threading
from collections.abc import Callable, Mapping
from typing import Any, Final

from fdn.client.port import ClientPort
from fdn.coordination.key_value.rows import guard_of, ttl_seconds
from fdn.coordination.key_value.verbs import KvVerbs
from fdn.coordination.requests.session import SessionRequests
from fdn.errors import BadRequest, Conflict, VersionMismatch
from fdn.reasons import unknown_field
from fdn.values.durations import Duration, to_seconds
from fdn.values.tables import AttributeDict, TableList

__all__ = ("ClientChange", "ClientKv", "ClientRow", "ClientTxnResult")

_SESSION_TTL_S: Final = 600.0  # it is not renewed: an idle client begins another one
_TRIES: Final = 16  # through other nodes, within the timeout
_ANSWER_SHARE: Final = 0.25  # of a poll's wait, for its answer to arrive
_POLL_S_MIN: Final = 0.01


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


class ClientKv(KvVerbs[ClientRow, list[ClientRow], ClientChange, ClientTxnResult]):
    """The key-value store of a client: `client.kv`. Await each method on `fdn.Client`; `fdn.sync.Client` blocks.

    Rows, changes and transaction results are dicts that also allow attribute access: `row.value` is `row["value"]`.
    They have the fields of `fdn.KeyValue`, `fdn.KeyChange` and `fdn.TxnResult`.
    """

    _WAIT_S = 5.0
    _LISTING = TableList
    _DELETION_NUMBER = "revision"
    _port: ClientPort
    _session: SessionRequests | None = None
    _ends_at = 0.0

    async def _read(
        self, wanted: dict[str, Any], timeout: Duration | None, consistency: str = "linearizable", max_age: Any = None
    ) -> dict[str, Any]:
        freshness = {"consistency": consistency, "max_age_s": to_seconds("max_age", max_age) or 0.0}
        page = await self._ask("fdn.kv.get", wanted | freshness, timeout)
        return {**page, "rows": [*map(ClientRow, page["rows"])]}

    async def _commit(self, steps: dict[str, Any], ttl: Any, guard: Any, timeout: Duration | None) -> ClientTxnResult:
        if (ttl_s := ttl_seconds(ttl)) is not None:
            steps["ttl_s"] = ttl_s
        if guard is not None:
            fence = guard_of(guard)
            steps["guards"] = [{"kind": str(fence.kind), "name": fence.name, "token": fence.token}]
        session = self._session
        if session is None or session.full or self._port.steady() > self._ends_at:
            ends_at = self._port.steady() + _SESSION_TTL_S / 2
            handle = await self._ask("fdn.session.open", {"owner": "client", "ttl_s": _SESSION_TTL_S}, timeout)
            session = self._session = SessionRequests(handle, threading.Lock())
            self._ends_at = ends_at
        sequence = session.begin()
        numbered = {"session": session.handle, "sequence": sequence, "acknowledged": session.acknowledged}
        try:
            done = await self._ask("fdn.kv.txn", steps | numbered, timeout)
            return ClientTxnResult(done, rows=[[*map(ClientRow, rows)] for rows in done["rows"]])
        except Conflict as conflict:
            if conflict.facts.get("maybe_carried_out") and self._session is session:
                self._session = None  # the cluster does not know it any more
            raise
        except BadRequest as refusal:
            if ttl_s is not None and unknown_field(refusal) == "ttl_s":
                raise VersionMismatch("the connected node is too old for ttl=", hint="upgrade that node") from refusal
            raise
        finally:
            session.end(sequence)

    async def _next_revision(self, key: str, prefix: bool) -> int:
        return int((await self._read({"key": key, "prefix": prefix, "limit": 1}, None))["revision"]) + 1

    async def _poll(self, key: str, prefix: bool, since: int, wait_s: float) -> AttributeDict:
        wanted = {"key": key, "prefix": prefix, "since": since, "wait_s": wait_s}
        found = await self._ask("fdn.kv.watch", wanted, max(wait_s * (1 + _ANSWER_SHARE), _POLL_S_MIN), retry=0)
        changes = [ClientChange(it, now=_row(it["now"]), before=_row(it["before"])) for it in found["changes"]]
        return AttributeDict(found, changes=changes)

    async def _ask(self, request: str, payload: dict[str, Any], timeout: Duration | None, retry: int = _TRIES) -> Any:
        """Send a request as a call with retries, so that it also outlasts a node's refusal, such as `Overloaded`."""
        client = self._port.client
        payload["timeout_s"] = self._port.node_timeout_s(self._timeout(timeout))
        asking = client._verbs.call(
            request, payload, timeout=timeout, headers=None, retry=retry, channel="coordination"
        )
        return await client._finish(asking)


def _row(row: Mapping[str, Any] | None) -> ClientRow | None:
    return None if row is None else ClientRow(row)


def _plain_function(verb: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(verb)(lambda *arguments, **options: verb(*arguments, **options))


# The released methods return coroutines without being coroutine functions. `mock.create_autospec` tells the two apart.
for _name in ("age", "cas", "delete", "get", "list", "put", "txn", "update", "wait"):
    setattr(ClientKv, _name, _plain_function(getattr(KvVerbs, _name)))
