"""The driver of quorum registers, whose pure core is `fdn.consensus.registers`.

A node has three roles. As a coordinator, it runs a read or write against a quorum of replicas. As a replica, it stores
values. As a stand-in of a sloppy quorum, it keeps hints: values for an unreachable replica, their owner, which it
delivers later (hinted handoff).
"""

import asyncio
import contextlib
import heapq
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Annotated, Any, Final

import msgspec

from fdn._dataclass import dataclass
from fdn.background import TaskSet, cancel_all, settle, start_task
from fdn.consensus.registers import Ask, Copies, CopiesFull, Load, Operation, Quorum, Register, StoreCopy
from fdn.consensus.storage import Copy, Forget
from fdn.coordination.leaderless.eventual import Keep
from fdn.errors import BadRequest, Conflict, Error, NoQuorum, Overloaded
from fdn.runtime.control.request_fields import TIMEOUT_S, bounded, read
from fdn.settings import ReplicaSettings
from fdn.topologies.anti_entropy.tree import digest_of

__all__ = ("RegisterNetwork", "RegisterRequest", "Registers")

_OWN: Final = "own"  # the namespace on the disk; hints use `_FOR` and their owner's name
_FOR: Final = "for "
_PAUSE_S: Final = 0.05  # before a request to a replica is retried
_ATTEMPT_S: Final = 1.0  # the timeout of one attempt
_HAND_OVER_S: Final = 1.0
_REPLICAS_MAX: Final = 1024  # each replica costs a task, and receives the names of all replicas
_PAGE_BYTES: Final = 256 * 1024
_PAGE_KEYS: Final = 2000


class RegisterRequest(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """A quorum read or write.

    Attributes:
        name: The name of the set of registers.
        key: The key of one register in that set.
        replicas: The names of the nodes that hold the set.
        r: The read quorum, as in `fdn.consensus.registers.Quorum`; 0 means a majority.
        w: The write quorum; 0 means a majority.
        sloppy: Whether other members may stand in for unreachable replicas.
    """

    name: str
    key: str
    replicas: tuple[str, ...]
    r: int = 0
    w: int = 0
    sloppy: bool = False
    value: Any = None
    timeout_s: float = TIMEOUT_S


class _Load(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    key: str  # prefixed with the name of the set of registers
    name: str = ""
    replicas: tuple[str, ...] = ()  # empty in a hand-over, whose sender need not know them
    page: bool = False  # requests the registers of `name` whose keys follow `key`


_Half = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class _Store(_Load, forbid_unknown_fields=True, kw_only=True):
    stamp: tuple[_Half, _Half]
    value: bytes | None
    owner: str = ""


@dataclass(frozen=True, slots=True)
class RegisterNetwork:
    """The access to the cluster that `Registers` needs.

    Attributes:
        ask: Sends a system request to a member by name, which may be this node, with a timeout in seconds.
        living: Returns the names of the live members that are not retiring.
    """

    ask: Callable[[str, str, Any, float], Awaitable[Any]]
    living: Callable[[], Iterable[str]]


class Registers:
    """Runs quorum reads and writes, and serves this node's replica. It belongs to the control plane's loop.

    Args:
        cluster: Reaches the other members.
        settings: The section `replicas`.
        keep: Persists a write. Returns a future of its completion, or None if the node has no disk.
        wall: Returns the seconds since 1970.
    """

    def __init__(
        self,
        cluster: RegisterNetwork,
        settings: ReplicaSettings,
        keep: Keep,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        wall: Callable[[], float],
    ) -> None:
        self._cluster = cluster
        self._settings = settings
        self._keep = keep
        self._loop = loop
        self._rng = rng
        self._wall = wall
        self._copies = Copies(settings.registers_max, settings.hints_max, settings.effective_bytes_max())
        self._known: dict[str, frozenset[str]] = {}  # the replicas of the registers held here, by name
        self._tasks = TaskSet()
        self._handing: asyncio.Task[None] | None = None

    def restore(self, copy: Copy) -> None:
        """Load a value that was stored on the disk."""
        owner = copy.space.removeprefix(_FOR) if copy.space.startswith(_FOR) else ""
        self._copies.store(copy.key.decode(), Register(copy.version, copy.value), owner)
        if owner:
            self._hand_over_soon()

    async def close(self) -> None:
        """Cancel the requests in flight and the hinted handoff."""
        await cancel_all(*self._tasks, self._handing)

    @property
    def hint_count(self) -> int:
        """The number of values that this node keeps for other replicas."""
        return self._copies.hint_count

    def bequests(self, me: str) -> list[dict[str, Any]]:
        """Return a payload of `fdn.quorum.store` for each value here. This node's own values become hints for `me`."""
        held = [(me, self._copies.own()), *((owner, [*self._copies.owed(owner)]) for owner in self._copies.owners())]
        return [
            {"key": key, "stamp": register.stamp, "value": register.value, "owner": owner}
            for owner, registers in held
            for key, register in registers
        ]

    def fellow_replicas(self) -> set[str]:
        """Return the names of the replicas of all registers that were written here since the start."""
        return set().union(*self._known.values())

    # -- as a replica

    def load(self, payload: Any) -> Any:
        """Serve `fdn.quorum.load`: return the stamp and value of one register, or a page of registers."""
        asked = read(payload, _Load)
        self._check_replicas(asked)
        if asked.page:
            return self._page(asked.name, asked.key)
        register = self._copies.load(asked.key)
        return [list(register.stamp), register.value]

    async def fetch(self, name: str, replica: str) -> None:
        """Fetch and store all registers of a name that another replica holds."""
        fields = {"name": name, "key": "", "page": True}
        while page := await self._cluster.ask(replica, "fdn.quorum.load", fields, TIMEOUT_S):
            await asyncio.gather(*(self.store({"key": key, "stamp": stamp, "value": it}) for key, stamp, it in page))
            fields["key"] = page[-1][0]

    def _page(self, name: str, after: str) -> list[Any]:
        own = (it for it in self._copies.own() if it[0] > after and it[0].startswith(f"{name}/"))
        page, size = [], 0
        for key, register in heapq.nsmallest(_PAGE_KEYS, own, key=lambda it: it[0]):
            page.append([key, list(register.stamp), register.value])
            if (size := size + len(key) + len(register.value or b"")) >= _PAGE_BYTES:
                break
        return page

    async def store(self, payload: Any) -> bool:
        """Serve `fdn.quorum.store`: store a value, and return once it is on the disk, if there is one."""
        asked = read(payload, _Store)
        self._check_replicas(asked)
        try:
            self._copies.check(asked.key, asked.owner, asked.value)
        except CopiesFull as error:
            raise Overloaded(
                str(error), hint="raise replicas.registers_max, replicas.hints_max or replicas.bytes_max"
            ) from None
        if asked.replicas:
            self._known[asked.name] = frozenset(asked.replicas)
        keeping = self._keep(Copy(_space(asked.owner), asked.key.encode(), asked.stamp, asked.value))
        if keeping is not None:
            await keeping  # not readable before it is on the disk: a crash could lose it
        self._copies.store(asked.key, Register(asked.stamp, asked.value), asked.owner)
        if asked.owner:
            self._hand_over_soon()
        return True

    def _check_replicas(self, asked: _Load) -> None:
        replicas = frozenset(asked.replicas)
        known = self._known.get(asked.name, replicas)
        if replicas and known != replicas:
            raise Conflict(
                f"registers {asked.name!r} are on {', '.join(sorted(known))}, not on {', '.join(sorted(replicas))}",
                hint="pass the same replicas on every node, or use another name for these registers",
            )

    # -- quorum reads and writes

    async def operate(self, asked: RegisterRequest, new: tuple[bytes | None] | None) -> Operation:
        """Run a quorum read if `new` is None, and else write its one element. Return the finished operation.

        Raises:
            NoQuorum: Too few replicas replied in time. The error names the silent replicas and the reasons.
            Conflict: Other callers have named different replicas.
            BadRequest: The quorum is invalid, or the value is too large.
        """
        if len(asked.replicas) > _REPLICAS_MAX:
            message = f"registers {asked.name!r} have {len(asked.replicas):,} replicas"
            raise BadRequest(message, hint=f"name at most {_REPLICAS_MAX:,}; three or five are usual")
        majority = len(asked.replicas) // 2 + 1
        try:
            quorum = Quorum(asked.replicas, asked.r or majority, asked.w or majority)
        except ValueError as error:
            raise BadRequest(f"registers {asked.name!r}: {error}") from None
        if new is not None and new[0] is not None and len(new[0]) > self._settings.value_bytes_max:
            raise BadRequest(f"{len(new[0])} bytes exceed replicas.value_bytes_max={self._settings.value_bytes_max}")
        operation = Operation(
            quorum,
            new,
            self._rng.getrandbits(62),
            counter_min=int(self._wall() * 1000) if asked.sloppy else 0,
            stand_ins=self._stand_ins(asked) if asked.sloppy else None,
        )
        run = _Run(operation, asked, self._loop.create_future(), self._loop.time() + bounded(asked.timeout_s))
        self._see_to(run, operation.begin())
        try:
            async with asyncio.timeout_at(run.ends_at):
                await run.done
        except TimeoutError:
            raise run.failure() from None
        return operation

    def _stand_ins(self, asked: RegisterRequest) -> list[str]:
        """Return the stand-ins in an order that depends on the register, so that all nodes choose the same ones."""
        spare = [name for name in self._cluster.living() if name not in asked.replicas]
        return sorted(spare, key=lambda name: digest_of(f"{asked.name}/{asked.key}/{name}".encode()))

    def _see_to(self, run: "_Run", asks: Sequence[Ask]) -> None:
        for ask in asks:
            self._tasks.keep(start_task(self._see_to_one(run, ask), self._loop))

    async def _see_to_one(self, run: "_Run", ask: Ask) -> None:
        """Send one request to a replica, and retry until it replies. Stop retrying once the operation has ended."""
        asked, operation = run.asked, run.operation
        fields = {"name": asked.name, "key": f"{asked.name}/{asked.key}", "replicas": asked.replicas}
        while self._loop.time() < run.ends_at:
            patience_s = min(_ATTEMPT_S, run.ends_at - self._loop.time())
            try:
                if isinstance(ask, Load):
                    stamp, value = await self._cluster.ask(ask.node, "fdn.quorum.load", fields, patience_s)
                    self._see_to(run, operation.loaded(ask, Register((stamp[0], stamp[1]), value)))
                else:
                    await self._cluster.ask(ask.node, "fdn.quorum.store", fields | _told(ask), patience_s)
                    operation.stored(ask)
            except Conflict as error:
                settle(run.done, error)
                return
            except Error as error:
                if run.done.done():
                    return
                run.why[ask.replica] = error.message
                instead = operation.failed(ask)
                if instead is None:
                    await asyncio.sleep(_PAUSE_S)
                else:
                    ask = instead
                continue
            if operation.is_done and not run.done.done():
                run.done.set_result(None)
            return

    # -- hinted handoff

    def _hand_over_soon(self) -> None:
        if self._handing is None or self._handing.done():
            self._handing = start_task(self._hand_over(), self._loop)

    async def _hand_over(self) -> None:
        while self._copies.hint_count:
            await asyncio.sleep(_HAND_OVER_S)
            living = {*self._cluster.living()}
            for owner in sorted(living.intersection(self._copies.owners())):
                with contextlib.suppress(Error):  # the next round retries
                    for key, register in self._copies.owed(owner):
                        told = {"key": key, "stamp": register.stamp, "value": register.value}
                        await self._cluster.ask(owner, "fdn.quorum.store", told, _ATTEMPT_S)
                        if self._copies.handed_over(owner, key, register.stamp):
                            self._keep(Forget(_space(owner), key.encode(), register.stamp))


class _Run:
    """A quorum operation with a waiting caller. `why` holds the latest error of each replica."""

    def __init__(
        self, operation: Operation, asked: RegisterRequest, done: asyncio.Future[None], ends_at: float
    ) -> None:
        self.operation = operation
        self.asked = asked
        self.done = done
        self.ends_at = ends_at
        self.why: dict[str, str] = {}

    def failure(self) -> NoQuorum:
        """Return the error for the waiting caller."""
        missing = self.operation.missing
        reasons = "; ".join(f"{replica}: {self.why.get(replica, 'no answer')}" for replica in missing)
        return NoQuorum(
            f"{self.asked.name}/{self.asked.key}: too few of {len(self.asked.replicas)} replicas answered in time; "
            f"missing are {', '.join(missing)}",
            hint=reasons,
            missing=list(missing),
            maybe_carried_out=self.operation.may_have_written,
        )


def _told(ask: StoreCopy) -> dict[str, Any]:
    owner = "" if ask.node == ask.replica else ask.replica
    return {"stamp": ask.register.stamp, "value": ask.register.value, "owner": owner}


def _space(owner: str) -> str:
    return f"{_FOR}{owner}" if owner else _OWN
