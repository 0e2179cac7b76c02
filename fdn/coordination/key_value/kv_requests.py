"""The key-value store for thin clients: system requests on `coordination`, as maps that any language can write.

`docs/spec/0001-wire.md` lists them. To retry safely after its node has died, a client opens a session and numbers its
transactions. It may then send a transaction again through any other node, and the state machine deduplicates it.
"""

import asyncio
import functools
from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import asdict

from fdn.consensus.claims import ClaimKind
from fdn.consensus.machine import (
    Add,
    CloseSession,
    Compare,
    Delete,
    Get,
    Guard,
    KeyChange,
    KeyValue,
    OpenSession,
    Operator,
    Property,
    Put,
    SessionCommand,
    Txn,
    TxnResult,
)
from fdn.consensus.machine.commands import Replace
from fdn.coordination.key_value.expiry import keeping_lifetimes, with_expiry, without_expiry
from fdn.coordination.key_value.kv_validation import is_shown, ttl_seconds
from fdn.coordination.key_value.reserved_keys import covers_reserved_keys, spare_reserved_keys
from fdn.coordination.requests.awaiting import execute_operation, send_request
from fdn.coordination.requests.messages import ConsensusReply, ConsensusRequestKind, KeyWatchReply, KeyWatchRequest
from fdn.coordination.requests.requester import Requester, new_handle
from fdn.errors import BadRequest, Overloaded
from fdn.runtime.control.control_requests import requester_var
from fdn.runtime.control.request_fields import TIMEOUT_MAX_S, TIMEOUT_S, bounded, bytes_of, read

__all__ = ("KvRequests", "Seconds", "read_kind", "transaction_of")

_SWEEP_S: Final = 60.0  # between two searches for sessions that their clients have abandoned
_READS: Final = {
    "linearizable": ConsensusRequestKind.READ,
    "lease": ConsensusRequestKind.LEASE_READ,
    "local": ConsensusRequestKind.LOCAL_READ,
}

Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=0)]  # NaN is refused, too: a timer set to it upsets all others


class _KvPayload(msgspec.Struct, forbid_unknown_fields=True):
    timeout_s: float = TIMEOUT_S


class _Get(_KvPayload):
    key: str = ""
    prefix: bool = False
    start: str = ""
    limit: int = 0
    consistency: str = "linearizable"
    max_age_s: Seconds = 0.0


class _Condition(msgspec.Struct, forbid_unknown_fields=True):
    """Compares one property of a key. A missing key has revisions and version 0."""

    key: str
    value: Any = None  # bytes, or a string
    modified: int | None = None
    version: int | None = None
    created: int | None = None
    operator: Literal["equal", "unequal", "less", "greater"] = "equal"


class _Operation(msgspec.Struct, forbid_unknown_fields=True):
    """`put` or `replace` with a value, `add` with an amount, `delete` or `get`."""

    op: str
    key: str
    value: Any = b""  # bytes, or a string
    ephemeral: bool = False
    prefix: bool = False
    amount: int = 1
    start: str = ""
    limit: int = 0


class _Guard(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    token: int
    kind: ClaimKind = ClaimKind.LOCK


class _Txn(_KvPayload):
    when: tuple[_Condition, ...] = ()
    then: tuple[_Operation, ...] = ()
    otherwise: tuple[_Operation, ...] = ()
    guards: tuple[_Guard, ...] = ()
    session: int = 0  # the client's own session; 0 for the session of the serving node
    sequence: int = 0
    acknowledged: int = 0
    # the TTL of the keys that the transaction writes; above 100 years, it makes them permanent
    ttl_s: Annotated[float, msgspec.Meta(gt=0, le=1e10)] | None = None


class _Watch(_KvPayload):
    key: str = ""
    prefix: bool = True
    since: int = 0
    wait_s: Seconds = 2.0
    skip: Annotated[int, msgspec.Meta(ge=0)] | None = None


class _Session(_KvPayload):
    session: int = 0
    owner: str = "client"
    ttl_s: Seconds = 15.0
    delay_s: Seconds = 0.0


class _OpenedSession(NamedTuple):
    """A session that a client has opened at this node, tracked for the limits on their number."""

    owner: bytes | str
    ttl_s: float
    ends_at: float  # unless it is renewed


class KvRequests:
    """Serves the `fdn.kv.*` and `fdn.session.*` requests of clients. It belongs to the control plane's loop.

    Args:
        sessions_max: The number of sessions that clients may open here. One client may open half of them.
        may_keep: Returns whether the cluster may store `key_rules`.
    """

    def __init__(
        self,
        requester: Requester,
        loop: asyncio.AbstractEventLoop,
        sessions_max: int,
        wall: Callable[[], float],
        may_keep: Callable[[], bool],
    ) -> None:
        self._may_keep = may_keep
        self._wall = wall
        self._requester = requester
        self._loop = loop
        self._sessions_max = sessions_max
        self._opened: dict[int, _OpenedSession] = {}  # by handle
        self._sweep_at = 0.0

    def handle_request(self, name: str, payload: Any) -> Awaitable[Any]:
        """Serve one request, and return the payload of its reply.

        Raises:
            BadRequest: The payload is invalid for this request.
            Error: Any error that the methods of `fdn.Kv` raise.
        """
        match name:
            case "fdn.kv.get":
                return self._get(read(payload, _Get))
            case "fdn.kv.txn":
                return self._txn(read(payload, _Txn))
            case "fdn.kv.watch":
                return self._watch(read(payload, _Watch))
        return self._session(name, read(payload, _Session))

    async def _get(self, fields: _Get) -> dict[str, Any]:
        request = Get(fields.key, fields.prefix, fields.start, fields.limit)
        reply = await self._request(read_kind(fields.consistency), request, fields.timeout_s, fields.max_age_s)
        result = reply.txn_result()
        # An unknown age is infinite, and None on the wire.
        age_s = reply.age_s if reply.age_s < TIMEOUT_MAX_S else None
        return {
            "rows": _entry_maps(result.rows[0]),
            "count": result.totals[0],
            "revision": result.revision,
            "age_s": age_s,
        }

    async def _txn(self, fields: _Txn) -> dict[str, Any]:
        requested = _transaction(fields, tuple(map(_guard, fields.guards)))
        # Commits in this node's session, so that only the last transaction uses the client's sequence number.
        unnumbered = functools.partial(self._commit, _Txn(fields.timeout_s))
        operation = await keeping_lifetimes(requested, fields.ttl_s, self._may_keep(), unnumbered)
        if (ttl_s := ttl_seconds(fields.ttl_s)) is not None:
            operation = with_expiry(operation, ttl_s, self._wall())
        if covers_reserved_keys(operation):
            read_entries = functools.partial(self._request, ConsensusRequestKind.READ, timeout_s=fields.timeout_s)
            result = await spare_reserved_keys(
                operation, read_entries, functools.partial(self._commit, fields), unnumbered
            )
        else:
            result = await self._commit(fields, operation)
        result = without_expiry(requested, result)
        return {
            "succeeded": result.succeeded,
            "rows": list(map(_entry_maps, result.rows)),
            "count": sum(result.totals),
            "revision": result.revision,
        }

    async def _commit(self, fields: _Txn, operation: Txn) -> TxnResult:
        if not fields.session:
            return (await execute_operation(self._requester, operation, bounded(fields.timeout_s))).txn_result()
        command = SessionCommand(fields.session, fields.sequence, fields.acknowledged, operation)
        return (await self._request(ConsensusRequestKind.COMMAND, command, fields.timeout_s)).txn_result()

    async def _watch(self, fields: _Watch) -> dict[str, Any]:
        if not fields.since and fields.wait_s:  # a retried poll must start at the same revision
            now = await self._watch(msgspec.structs.replace(fields, wait_s=0.0))
            fields = msgspec.structs.replace(fields, since=now["next"])
        request = KeyWatchRequest(
            fields.key, fields.prefix, fields.since, min(fields.wait_s, fields.timeout_s), skip=fields.skip
        )
        reply = await self._request(ConsensusRequestKind.WATCH, request, fields.timeout_s)
        changes = reply.result
        assert isinstance(changes, KeyWatchReply)
        shown = [_change(each) for each in changes.changes if is_shown(each.key, fields.key)]
        found = {"changes": shown, "next": changes.next, "compacted": changes.compacted, "nonces": changes.nonces}
        found["cluster_id"] = changes.cluster_id
        # Only a request for a page of one revision has `skip`.
        return found if fields.skip is None else found | {"skip": changes.skip}

    async def _session(self, name: str, fields: _Session) -> Any:
        if name == "fdn.session.open":
            return await self._open(fields)
        if name == "fdn.session.renew":
            reply = await self._request(ConsensusRequestKind.RENEW, fields.session, fields.timeout_s)
            if reply.result and fields.session in self._opened:
                opened = self._opened[fields.session]
                self._opened[fields.session] = opened._replace(ends_at=self._loop.time() + opened.ttl_s)
            return bool(reply.result)
        reply = await self._request(ConsensusRequestKind.COMMAND, CloseSession(fields.session), fields.timeout_s)
        self._opened.pop(fields.session, None)
        return reply.result

    async def _open(self, fields: _Session) -> Any:
        # The identity of the requesting client, for its limit. `fields.owner` is only a name for display.
        owner = requester_var.get()
        self._check_session_limits(owner)
        handle = new_handle()
        self._opened[handle] = _OpenedSession(owner, fields.ttl_s, self._loop.time() + fields.ttl_s)
        command = OpenSession(fields.owner, fields.ttl_s, fields.delay_s, handle)
        try:
            return (await self._request(ConsensusRequestKind.COMMAND, command, fields.timeout_s)).result
        except BadRequest:  # after any other error, the session may exist
            self._opened.pop(handle, None)
            raise

    def _check_session_limits(self, owner: bytes | str) -> None:
        """Forget the expired sessions, and raise `Overloaded` if `owner` may not open another."""
        each_max = self._sessions_max // 2
        now = self._loop.time()
        if len(self._opened) < each_max and now < self._sweep_at:
            return
        self._sweep_at = now + _SWEEP_S
        self._opened = {handle: opened for handle, opened in self._opened.items() if opened.ends_at > now}
        count, whose, bound = len(self._opened), "clients", "consensus.client_sessions_max"
        if count < self._sessions_max:
            count = sum(opened.owner == owner for opened in self._opened.values())
            if count < each_max:
                return
            whose, bound = "clients of one name", f"half of {bound}"
        raise Overloaded(
            f"{whose} have opened {count} sessions at this node, {bound}", hint="close some, or ask another node"
        )

    def _request(
        self, kind: ConsensusRequestKind, request: Any, timeout_s: float, max_age_s: float = 0.0
    ) -> Awaitable[ConsensusReply]:
        return send_request(self._requester, kind, request, bounded(timeout_s), max_age_s)


def read_kind(consistency: str) -> ConsensusRequestKind:
    """Return the kind of request for a read with this `consistency=`."""
    if consistency not in _READS:
        raise BadRequest(f"consistency={consistency!r}", hint=f"expected one of {', '.join(_READS)}")
    return _READS[consistency]


def transaction_of(steps: Mapping[str, Any], guards: tuple[Guard, ...]) -> Txn:
    """Validate a node's maps of `when`, `then` and `otherwise` like a client's, and return the transaction."""
    return _transaction(read(steps, _Txn), guards)


def _transaction(fields: _Txn, guards: tuple[Guard, ...]) -> Txn:
    when = tuple(map(_condition, fields.when))
    return Txn(when, tuple(map(_operation, fields.then)), tuple(map(_operation, fields.otherwise)), guards)


def _guard(fields: _Guard) -> Guard:
    return Guard(fields.kind, fields.name, fields.token)


def _condition(fields: _Condition) -> Compare:
    operator = Operator[fields.operator.upper()]
    if fields.value is not None:
        return Compare(fields.key, Property.VALUE, operator, value=bytes_of(fields.value))
    if fields.modified is not None:
        return Compare(fields.key, Property.MODIFIED, operator, fields.modified)
    if fields.version is not None:
        return Compare(fields.key, Property.VERSION, operator, fields.version)
    if fields.created is not None:
        return Compare(fields.key, Property.CREATED, operator, fields.created)
    raise BadRequest(f"a condition about {fields.key!r} without value, modified or version")


def _operation(fields: _Operation) -> Put | Delete | Get | Add:
    match fields.op:
        case "put":
            return Put(fields.key, bytes_of(fields.value), fields.ephemeral)
        case "replace":
            return Replace(fields.key, bytes_of(fields.value))
        case "delete":
            return Delete(fields.key, fields.prefix)
        case "get":
            return Get(fields.key, fields.prefix, fields.start, fields.limit)
        case "add":
            return Add(fields.key, fields.amount)
    raise BadRequest(f"op={fields.op!r}", hint="expected put, replace, add, delete or get")


def _entry_maps(entries: tuple[KeyValue, ...]) -> list[dict[str, Any]]:
    return list(map(asdict, entries))


def _change(change: KeyChange) -> Mapping[str, Any]:
    return {name: asdict(it) if isinstance(it, KeyValue) else it for name, it in asdict(change).items()}
