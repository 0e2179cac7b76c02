"""`client.kv`: the key-value store over system requests.

`fdn.coordination.key_value.verbs` holds the public methods that nodes and clients share. This module implements their
reads, transactions and long polls.
"""

from __future__ import annotations  # puts the declared fields into `vars(cls)`, where the release's guard finds them

from collections.abc import Mapping
from typing import Any, Final

from fdn.client.port import ClientPort
from fdn.client.write_sessions import EphemeralSessions, WriteSessions, call_with_retries
from fdn.coordination.key_value.kv_validation import guard_of, is_permanent, ttl_seconds
from fdn.coordination.key_value.results import RowList
from fdn.coordination.key_value.verbs import KvMethods
from fdn.coordination.key_value.watch_cursor import revision_of, with_cursor
from fdn.values.durations import Duration, to_seconds
from fdn.values.tables import AttributeDict

__all__ = ("ClientChange", "ClientKv", "ClientRow", "ClientTxnResult")

_SESSION_TTL_S: Final = 60.0  # short, because many scripts write one key and exit
_EPHEMERAL_TTL_S: Final = 15.0
_REPLY_MARGIN: Final = 0.25  # the fraction of a long poll's wait that its timeout adds, so that the reply can arrive
_POLL_S_MIN: Final = 0.01
_PERMANENT_S: Final = 1e10  # the highest `ttl_s` of the wire


class ClientRow(AttributeDict):
    """An entry as a client receives it: a dict with the fields of `fdn.KeyValue`, which are also attributes."""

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
    now: ClientRow | None  # the new entry; None after a deletion
    before: ClientRow | None  # the previous entry; None for a new key


class ClientTxnResult(AttributeDict):
    """A client's result of a transaction: a dict with the fields of `fdn.TxnResult`, which are also attributes.

    It is true if `succeeded` is.
    """

    __slots__ = ()
    succeeded: bool  # whether all conditions held
    rows: list[list[ClientRow]]  # the entries of each operation
    count: int  # the number of keys that the operations found
    revision: int  # the store's revision after the transaction

    def __bool__(self) -> bool:
        return bool(self.get("succeeded"))


class ClientKv(KvMethods[ClientRow, RowList[ClientRow], ClientChange, ClientTxnResult]):
    """The key-value store of a client: `client.kv`. Await each method on `fdn.Client`; `fdn.sync.Client` blocks.

    Entries, changes and transaction results are dicts that also allow attribute access: `entry.value` is
    `entry["value"]`. They have the fields of `fdn.KeyValue`, `fdn.KeyChange` and `fdn.TxnResult`.
    """

    _WAIT_S = 5.0
    _LISTING = RowList
    _port: ClientPort

    def __init__(self, port: ClientPort) -> None:
        super().__init__(port)
        self._finish = port.finish
        self._sessions = WriteSessions(port, _SESSION_TTL_S)
        self._ephemeral_sessions = EphemeralSessions(port, _EPHEMERAL_TTL_S)

    async def _read(
        self, wanted: dict[str, Any], timeout: Duration | None, consistency: str = "linearizable", max_age: Any = None
    ) -> dict[str, Any]:
        freshness = {"consistency": consistency, "max_age_s": to_seconds("max_age", max_age) or 0.0}
        page = await self._finish(
            call_with_retries(self._port, "fdn.kv.get", wanted | freshness, self._timeout(timeout))
        )
        return {**page, "rows": [*map(ClientRow, page["rows"])]}

    async def _commit(self, steps: dict[str, Any], ttl: Any, guard: Any, timeout: Duration | None) -> ClientTxnResult:
        if (ttl_s := ttl_seconds(ttl)) is not None:
            steps["ttl_s"] = ttl_s
        elif is_permanent(ttl) and any(it.get("op") == "add" for it in (*steps["then"], *steps.get("otherwise", ()))):
            steps["ttl_s"] = _PERMANENT_S
        if guard is not None:
            fence = guard_of(guard)
            steps["guards"] = [{"kind": str(fence.kind), "name": fence.name, "token": fence.token}]
        is_ephemeral = any(it.get("ephemeral") for it in (*steps["then"], *steps.get("otherwise", ())))
        sessions = self._ephemeral_sessions if is_ephemeral else self._sessions
        done = await self._finish(sessions.write("fdn.kv.txn", steps, self._timeout(timeout)))
        done.pop("dropped_expiry", None)  # from a node of the last release
        return ClientTxnResult(done, rows=[[*map(ClientRow, rows)] for rows in done["rows"]])

    async def _next_revision(self, key: str, prefix: bool) -> int:
        return int((await self._read({"key": key, "prefix": prefix, "limit": 1}, None))["revision"]) + 1

    async def _poll(
        self, key: str, prefix: bool, since: int, wait_s: float | None, skip: int | None = None
    ) -> AttributeDict:
        wanted = {"key": key, "prefix": prefix, "since": revision_of(since), "wait_s": wait_s or 0.0}
        if skip is not None:
            wanted["skip"] = skip
        timeout_s = self._port.timeout_s if wait_s is None else max(wait_s * (1 + _REPLY_MARGIN), _POLL_S_MIN)
        found = with_cursor(
            since, await self._finish(call_with_retries(self._port, "fdn.kv.watch", wanted, timeout_s, retry=0))
        )
        changes = [ClientChange(it, now=_entry(it["now"]), before=_entry(it["before"])) for it in found["changes"]]
        return AttributeDict(found, changes=changes)


def _entry(row: Mapping[str, Any] | None) -> ClientRow | None:
    return None if row is None else ClientRow(row)
