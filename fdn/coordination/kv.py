"""The cluster's key-value store, from any node: what was answered is there, whoever dies.

Keys are strings, values bytes. Every change has a revision, which rises over all keys; a row knows the one that created
it and the one that changed it last.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from typing import Any, Final, Literal, Protocol

import msgspec

from fdn.consensus.machine import (
    ABSENT,
    Add,
    Compare,
    Delete,
    Get,
    Guard,
    KeyChange,
    KeyValue,
    Operator,
    Property,
    Put,
    Txn,
    TxnResult,
)
from fdn.coordination.bridge import Bridge
from fdn.coordination.kv_requests import condition_of, operation_of
from fdn.coordination.messages import Ask, Changes, WatchFor
from fdn.coordination.paging import Pager, is_oversized
from fdn.coordination.time_limit import before_deadline
from fdn.durations import Duration, to_seconds
from fdn.errors import BadRequest, Conflict, DeadlineExceeded, Error, NoQuorum
from fdn.tables import TableTuple

__all__ = ("Compacted", "Consistency", "Guarding", "Kv", "compacted")

Consistency = Literal["linearizable", "lease", "local"]
_READS: Final = {"linearizable": Ask.READ, "lease": Ask.LEASE_READ, "local": Ask.LOCAL_READ}
_WAIT_S: Final = 10.0  # of one question of a watch
_AGAIN_S: Final = 0.2  # before a watch that was refused is asked for again
_encode = msgspec.msgpack.Encoder().encode


class Compacted(Error):
    """Changes of so long ago are not kept any more: read what there is, and watch from its revision on.

    `facts["oldest"]` is the first revision from which on all changes are known.
    """


class Guarding(Protocol):
    """What can be given as `guard=`: whatever `acquire` returned, as a lock."""

    @property
    def guard(self) -> Guard: ...


class Kv:
    """See the module. It belongs to the loop of its node.

    Args:
        bridge: To consensus.
        check: Raises if the node cannot be used now, or here.
        timeout_s: Of whoever does not say.
    """

    def __init__(self, bridge: Bridge, check: Callable[[], None], timeout_s: float) -> None:
        self._bridge = bridge
        self._check = check
        self._timeout_s = timeout_s

    def __repr__(self) -> str:
        return f"<key-value store timeout={self._timeout_s:g}s>"

    async def get(
        self,
        key: str,
        *,
        consistency: Consistency = "linearizable",
        max_age: Duration | None = None,
        timeout: Duration | None = None,
    ) -> KeyValue | None:
        """A key's row, or None if there is none.

        Args:
            key: Its name.
            consistency: `linearizable` sees everything that was answered before; `lease` trusts that clocks drift by no
                more than a bound, and saves a round trip where the leader has a lease; `local` is what this node holds,
                or a copy that it keeps while there are such reads: see `age`.
            max_age: Seconds that a `local` answer may be old, at most.
            timeout: Seconds; None takes `calls.timeout_s`.

        Raises:
            NoQuorum: No majority can be reached; names who is missing.
            DeadlineExceeded: There was no answer in time.
        """
        rows = await self._read(Get(key), consistency, max_age, timeout)
        return rows[0] if rows else None

    async def age(self, *, timeout: Duration | None = None) -> float:
        """How old, at most, that is which `consistency="local"` answers here, in seconds; infinity if nobody knows.

        Raises:
            As `get`.
        """
        self._check()
        answer = await self._bridge.ask(Ask.LOCAL_READ, _encode(Get("")), self._timeout(timeout))
        return answer.age_s

    async def list(
        self,
        prefix: str = "",
        *,
        start: str = "",
        limit: int = 0,
        consistency: Consistency = "linearizable",
        max_age: Duration | None = None,
        timeout: Duration | None = None,
    ) -> tuple[KeyValue, ...]:
        """The rows of all keys that begin with `prefix`, by the order of their code points.

        It reads pages of up to 1000 rows. Each page is one consistent read; writes may happen between pages.

        Args:
            prefix: Empty for all.
            start: The first key of interest: the last one of the former page, and a zero character.
            limit: Rows at most; 0 for all.
            consistency: As for `get`.
            max_age: As for `get`.
            timeout: Time limit for each page.

        Raises:
            Error: As `get`.
        """
        pager = Pager(start, limit)
        rows: list[KeyValue] = []
        while pager.size:
            try:
                page = await self._read(Get(prefix, True, pager.start, pager.size), consistency, max_age, timeout)
            except Error as error:
                pager.on_error(error)
            else:
                rows += page
                pager.on_page(len(page), page[-1].key if page else "")
        return TableTuple(rows)

    async def put(
        self,
        key: str,
        value: bytes | str,
        *,
        ephemeral: bool = False,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> int:
        """Set a key; returns the revision of the change. When it returns, a majority has it on its disks.

        Args:
            key: Its name, up to 1 KiB.
            value: Up to 1 MiB; a string is kept in UTF-8.
            ephemeral: It goes when this node stops, or was not heard for `consensus.session_ttl_s`.
            guard: A lock, or something else that is held: nothing is written if it is not held any more when the write
                is carried out, however long that was under way.
            timeout: As for `get`.

        Raises:
            Conflict: `guard` was lost.
            NoQuorum: No majority can be reached. `facts["maybe_carried_out"]` tells whether it may yet be done.
            DeadlineExceeded: There was no answer in time; the same.
            BadRequest: Key or value are too large.
        """
        result = await self._do(Txn(then=(Put(key, _bytes(value), ephemeral),), guards=_guards(guard)), timeout)
        return result.revision

    async def delete(
        self, key: str, *, prefix: bool = False, guard: "Guarding | None" = None, timeout: Duration | None = None
    ) -> int:
        """Remove a key, or all that begin with it; returns how many there were.

        Raises:
            As `put`.
        """
        try:
            result = await self._do(Txn(then=(Delete(key, prefix),), guards=_guards(guard)), timeout)
        except BadRequest as error:
            if is_oversized(error) and isinstance(count := error.facts.get("count"), int):
                return count
            raise
        return result.totals[0]

    async def cas(
        self,
        key: str,
        value: bytes | str,
        *,
        revision: int | None = None,
        expected: bytes | str | None = None,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> int:
        """Compare and set: change a key only if it is what it was; returns the new revision.

        Args:
            key: Its name.
            value: The new one.
            revision: `modified` of the row that was read; 0: only if there is no such key.
            expected: Or the value that it must have.
            guard: As for `put`.
            timeout: As for `get`.

        Raises:
            Conflict: It is something else by now; `facts["row"]` is what it is, or None.
            BadRequest: Neither or both of `revision` and `expected` are given.
            Error: As `put`.
        """
        if (revision is None) == (expected is None):
            raise BadRequest(f"cas({key!r}) needs either revision= or expected=")
        if expected is not None:
            when = Compare(key, Property.VALUE, Operator.EQUAL, value=_bytes(expected))
        else:
            when = Compare(key, Property.MODIFIED, Operator.EQUAL, revision or ABSENT)
        result = await self._do(Txn((when,), (Put(key, _bytes(value)),), (Get(key),), _guards(guard)), timeout)
        if not result.succeeded:
            found = result.rows[0][0] if result.rows[0] else None
            now = "it does not exist" if found is None else f"it was changed at revision {found.modified}"
            raise Conflict(f"{key!r} is not what was expected: {now}", hint="read it, and decide anew", row=found)
        return result.revision

    async def txn(
        self,
        when: Sequence[Compare | Mapping[str, Any]] = (),
        then: Sequence[Put | Delete | Get | Add | Mapping[str, Any]] = (),
        otherwise: Sequence[Put | Delete | Get | Add | Mapping[str, Any]] = (),
        *,
        guard: "Guarding | None" = None,
        timeout: Duration | None = None,
    ) -> TxnResult:
        """If all conditions hold, do these in their order, else those; nothing else happens in between.

        The parts are those of `fdn.consensus.machine`: `Compare`, `Put`, `Delete`, `Get`, `Add`. `guard` is as for
        `put`.

        Raises:
            As `put`.
        """
        branches = tuple(map(operation_of, then)), tuple(map(operation_of, otherwise))
        return await self._do(Txn(tuple(map(condition_of, when)), *branches, _guards(guard)), timeout)

    async def watch(self, key: str = "", *, prefix: bool = True, since: int = 0) -> AsyncGenerator[KeyChange, None]:
        """Follow the changes of a key, or of all that begin with it; all watchers see the same in the same order.

        It goes on when nodes die. None is missed and none comes twice.

        Args:
            key: Its name, or the beginning.
            prefix: False for this key only.
            since: The first revision of interest: that of what was read, plus one; 0: from now on.

        Raises:
            Compacted: Changes of so long ago are not kept.
        """
        while True:
            self._check()
            body = _encode(WatchFor(key, prefix, since, _WAIT_S))
            try:
                answer = await self._bridge.ask(Ask.WATCH, body, 2 * _WAIT_S)
            except Error as error:
                if not error.retryable and not isinstance(error, TimeoutError):
                    raise
                await asyncio.sleep(_AGAIN_S)
                continue  # there may be a majority again, some day
            changes = answer.result
            assert isinstance(changes, Changes)
            if changes.compacted:
                raise compacted(since, changes.compacted)
            for change in changes.changes:
                yield change
            since = changes.next

    async def wait(
        self, key: str, wanted: Callable[[KeyValue | None], bool], *, timeout: Duration | None = None
    ) -> KeyValue | None:
        """Return a key's row as soon as it is as wanted, at once if it is; None stands for no such key.

        Raises:
            DeadlineExceeded: It was not in time.
            Error: As `get`.
        """
        self._check()
        limit, answer = self._timeout(timeout), None
        try:
            async with asyncio.timeout(limit):
                while True:
                    answer = await self._bridge.ask(Ask.READ, _encode(Get(key)), limit)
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
            raise DeadlineExceeded(f"{key!r} was not as wanted within {limit:g} s", hint="wait longer") from None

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

    async def _do(self, operation: Txn, timeout: Duration | None) -> TxnResult:
        self._check()
        answer = await self._bridge.do(operation, self._timeout(timeout))
        return answer.txn_result()

    def _timeout(self, timeout: Duration | None) -> float:
        return before_deadline(self._timeout_s if timeout is None else to_seconds("timeout", timeout))


def compacted(since: int, oldest: int) -> Compacted:
    """Return the error of a watch that starts before the oldest stored change."""
    return Compacted(
        f"changes from revision {since} on are not kept any more",
        hint=f"read what there is, and watch from there; {oldest} is the oldest",
        oldest=oldest,
    )


def _guards(guard: Guarding | None) -> tuple[Guard, ...]:
    return () if guard is None else (guard.guard,)


def _bytes(value: bytes | str) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)
