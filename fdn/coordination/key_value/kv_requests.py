"""The key-value store for thin clients: system requests on `coordination`, as maps that any language can write.

`docs/spec/0001-wire.md` lists them. To retry safely after its node has died, a client opens a session and numbers its
transactions. It may then send a transaction again through any other node, and the state machine deduplicates it.
"""

import asyncio
import functools
from collections.abc import Callable, Mapping
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import asdict

from fdn.consensus.claims import ClaimKind
from fdn.consensus.machine import (
    Add,
    CloseSession,
    Compare,
    Delete,
    Do,
    Get,
    Guard,
    KeyChange,
    KeyValue,
    OpenSession,
    Operator,
    Property,
    Put,
    Txn,
    TxnResult,
)
from fdn.coordination.key_value.expiry import without_expiry
from fdn.coordination.key_value.own_keys import covers_own_keys, spare_own_keys
from fdn.coordination.key_value.rows import is_shown
from fdn.coordination.requests.awaiting import answer_to, carry_out
from fdn.coordination.requests.messages import Answer, Changes, QuestionKind, WatchFor
from fdn.coordination.requests.requester import Requester, new_handle
from fdn.errors import BadRequest, Overloaded
from fdn.runtime.control.control_requests import asking
from fdn.runtime.control.request_fields import TIMEOUT_MAX_S, TIMEOUT_S, bounded, bytes_of, read

__all__ = ("KvRequests", "Seconds", "read_kind", "transaction_of")

_SWEEP_S: Final = 60.0  # between two searches for sessions that their clients have abandoned
_READS: Final = {"linearizable": QuestionKind.READ, "lease": QuestionKind.LEASE_READ, "local": QuestionKind.LOCAL_READ}

Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=0)]  # NaN is refused, too: a timer set to it upsets all others


class _Asked(msgspec.Struct, forbid_unknown_fields=True):
    timeout_s: float = TIMEOUT_S


class _Get(_Asked):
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
    """`put` with a value, `add` with an amount, `delete` or `get`."""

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


class _Txn(_Asked):
    when: tuple[_Condition, ...] = ()
    then: tuple[_Operation, ...] = ()
    otherwise: tuple[_Operation, ...] = ()
    guards: tuple[_Guard, ...] = ()
    session: int = 0  # the client's own session; 0 for the session of the serving node
    sequence: int = 0
    acknowledged: int = 0
    # the TTL of the keys that the transaction writes
    ttl_s: Annotated[float, msgspec.Meta(gt=0, le=1e10)] | None = None


class _Watch(_Asked):
    key: str = ""
    prefix: bool = True
    since: int = 0
    wait_s: Seconds = 2.0
    skip: Annotated[int, msgspec.Meta(ge=0)] | None = None


class _Session(_Asked):
    session: int = 0
    owner: str = "client"
    ttl_s: Seconds = 15.0
    delay_s: Seconds = 0.0


class _Opened(NamedTuple):
    """A session that a client has opened at this node, tracked for the limits on their number."""

    owner: bytes | str
    ttl_s: float
    ends_at: float  # unless it is renewed


class KvRequests:
    """Serves the `fdn.kv.*` and `fdn.session.*` requests of clients. It belongs to the control plane's loop.

    Args:
        sessions_max: The number of sessions that clients may open here. One client may open half of them.
        expiring: Returns a transaction whose keys expire after the given seconds.
    """

    def __init__(
        self,
        requester: Requester,
        loop: asyncio.AbstractEventLoop,
        sessions_max: int,
        expiring: Callable[[Txn, float], Txn],
    ) -> None:
        self._expiring = expiring
        self._requester = requester
        self._loop = loop
        self._sessions_max = sessions_max
        self._opened: dict[int, _Opened] = {}  # by handle
        self._sweep_at = 0.0

    async def answer(self, name: str, payload: Any) -> Any:
        """Serve one request, and return the payload of its reply.

        Raises:
            BadRequest: The payload is invalid for this request.
            Error: Any error that the methods of `fdn.Kv` raise.
        """
        match name:
            case "fdn.kv.get":
                return await self._get(read(payload, _Get))
            case "fdn.kv.txn":
                return await self._txn(read(payload, _Txn))
            case "fdn.kv.watch":
                return await self._watch(read(payload, _Watch))
        return await self._session(name, read(payload, _Session))

    async def _get(self, wanted: _Get) -> dict[str, Any]:
        question = Get(wanted.key, wanted.prefix, wanted.start, wanted.limit)
        answer = await self._ask(read_kind(wanted.consistency), question, wanted.timeout_s, wanted.max_age_s)
        result = answer.txn_result()
        age_s = answer.age_s if answer.age_s < TIMEOUT_MAX_S else None
        return {"rows": _rows(result.rows[0]), "count": result.totals[0], "revision": result.revision, "age_s": age_s}

    async def _txn(self, wanted: _Txn) -> dict[str, Any]:
        asked = _transaction(wanted, tuple(Guard(guard.kind, guard.name, guard.token) for guard in wanted.guards))
        operation = asked if wanted.ttl_s is None else self._expiring(asked, wanted.ttl_s)
        if covers_own_keys(operation):
            read_rows = functools.partial(self._ask, QuestionKind.READ, timeout_s=wanted.timeout_s)
            unnumbered = functools.partial(self._commit, _Txn(wanted.timeout_s))
            result = await spare_own_keys(operation, read_rows, functools.partial(self._commit, wanted), unnumbered)
        else:
            result = await self._commit(wanted, operation)
        result = without_expiry(asked, result)
        return {
            "succeeded": result.succeeded,
            "rows": list(map(_rows, result.rows)),
            "count": sum(result.totals),
            "revision": result.revision,
        }

    async def _commit(self, wanted: _Txn, operation: Txn) -> TxnResult:
        if not wanted.session:
            return (await carry_out(self._requester, operation, bounded(wanted.timeout_s))).txn_result()
        command = Do(wanted.session, wanted.sequence, wanted.acknowledged, operation)
        return (await self._ask(QuestionKind.COMMAND, command, wanted.timeout_s)).txn_result()

    async def _watch(self, wanted: _Watch) -> dict[str, Any]:
        if not wanted.since and wanted.wait_s:  # a retried poll must start at the same revision
            now = await self._watch(msgspec.structs.replace(wanted, wait_s=0.0))
            wanted = msgspec.structs.replace(wanted, since=now["next"])
        question = WatchFor(
            wanted.key, wanted.prefix, wanted.since, min(wanted.wait_s, wanted.timeout_s), skip=wanted.skip
        )
        answer = await self._ask(QuestionKind.WATCH, question, wanted.timeout_s)
        changes = answer.result
        assert isinstance(changes, Changes)
        shown = [_change(each) for each in changes.changes if is_shown(each.key, wanted.key)]
        found = {"changes": shown, "next": changes.next, "compacted": changes.compacted, "nonces": changes.nonces}
        return found if wanted.skip is None else found | {"skip": changes.skip}

    async def _session(self, name: str, wanted: _Session) -> Any:
        if name == "fdn.session.open":
            return await self._open(wanted)
        if name == "fdn.session.renew":
            answer = await self._ask(QuestionKind.RENEW, wanted.session, wanted.timeout_s)
            if answer.result and wanted.session in self._opened:
                opened = self._opened[wanted.session]
                self._opened[wanted.session] = opened._replace(ends_at=self._loop.time() + opened.ttl_s)
            return bool(answer.result)
        answer = await self._ask(QuestionKind.COMMAND, CloseSession(wanted.session), wanted.timeout_s)
        self._opened.pop(wanted.session, None)
        return answer.result

    async def _open(self, wanted: _Session) -> Any:
        owner = asking.get()
        self._make_room(owner)
        handle = new_handle()
        self._opened[handle] = _Opened(owner, wanted.ttl_s, self._loop.time() + wanted.ttl_s)
        command = OpenSession(wanted.owner, wanted.ttl_s, wanted.delay_s, handle)
        try:
            return (await self._ask(QuestionKind.COMMAND, command, wanted.timeout_s)).result
        except BadRequest:  # after any other error, the session may exist
            self._opened.pop(handle, None)
            raise

    def _make_room(self, owner: bytes | str) -> None:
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

    async def _ask(self, about: QuestionKind, question: Any, timeout_s: float, max_age_s: float = 0.0) -> Answer:
        return await answer_to(self._requester, about, question, bounded(timeout_s), max_age_s)


def read_kind(consistency: str) -> QuestionKind:
    """Return the kind of request for a read with this `consistency=`."""
    if consistency not in _READS:
        raise BadRequest(f"consistency={consistency!r}", hint=f"expected one of {', '.join(_READS)}")
    return _READS[consistency]


def transaction_of(steps: Mapping[str, Any], guards: tuple[Guard, ...]) -> Txn:
    """Validate a node's maps of `when`, `then` and `otherwise` like a client's, and return the transaction."""
    return _transaction(read(steps, _Txn), guards)


def _transaction(said: _Txn, guards: tuple[Guard, ...]) -> Txn:
    when = tuple(map(_condition, said.when))
    return Txn(when, tuple(map(_operation, said.then)), tuple(map(_operation, said.otherwise)), guards)


def _condition(said: _Condition) -> Compare:
    operator = Operator[said.operator.upper()]
    if said.value is not None:
        return Compare(said.key, Property.VALUE, operator, value=bytes_of(said.value))
    if said.modified is not None:
        return Compare(said.key, Property.MODIFIED, operator, said.modified)
    if said.version is not None:
        return Compare(said.key, Property.VERSION, operator, said.version)
    if said.created is not None:
        return Compare(said.key, Property.CREATED, operator, said.created)
    raise BadRequest(f"a condition about {said.key!r} without value, modified or version")


def _operation(said: _Operation) -> Put | Delete | Get | Add:
    match said.op:
        case "put":
            return Put(said.key, bytes_of(said.value), said.ephemeral)
        case "delete":
            return Delete(said.key, said.prefix)
        case "get":
            return Get(said.key, said.prefix, said.start, said.limit)
        case "add":
            return Add(said.key, said.amount)
    raise BadRequest(f"op={said.op!r}", hint="expected put, add, delete or get")


def _rows(rows: tuple[KeyValue, ...]) -> list[dict[str, Any]]:
    return list(map(asdict, rows))


def _change(change: KeyChange) -> Mapping[str, Any]:
    return {name: asdict(it) if isinstance(it, KeyValue) else it for name, it in asdict(change).items()}
