"""The driver of quorum registers, whose pure core is `fdn.consensus.registers`.

A node has three roles. As a coordinator, it runs a read or write against a quorum of replicas. As a replica, it stores
values. As a stand-in of a sloppy quorum, it keeps hints: values for an unreachable replica, their owner, which it
delivers later (hinted handoff).
"""

import asyncio
import contextlib
import heapq
import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import Annotated, Any, Final

import msgspec

from fdn.consensus.registers.operation import LoadRegister, QuorumOperation, ReplicaRequest, StoreRegister
from fdn.consensus.registers.quorum import Quorum
from fdn.consensus.registers.register_store import NEVER, CopiesFull, Register, RegisterStore
from fdn.consensus.storage.versioned_values import Copy, Forget
from fdn.coordination.leaderless.crdt_driver import PersistWrite
from fdn.errors import BadRequest, ConfigError, Conflict, Error, NoQuorum, Overloaded
from fdn.runtime.control.request_fields import TIMEOUT_S, bounded, read
from fdn.scopes.background import TaskSet, cancel_all, settle, start_task
from fdn.settings import ReplicaSettings
from fdn.topologies.anti_entropy.merkle_tree import digest_of

__all__ = ("RegisterRequest", "Registers")

_OWN_SPACE: Final = "own"  # the namespace on the disk; hints use `_HINT_SPACE_PREFIX` and their owner's name
_HINT_SPACE_PREFIX: Final = "for "
_BACKOFF_S: Final = 0.05  # before a request to a replica is retried
_ATTEMPT_S: Final = 1.0  # the timeout of one attempt
# The interval between two rounds of hinted handoff.
_HAND_OVER_S: Final = 1.0
_FULL_HINT: Final = "raise replicas.registers_max, replicas.hints_max or replicas.bytes_max"
_REPLICAS_MAX: Final = 1024  # each replica costs a task, and receives the names of all replicas
_PAGE_BYTES: Final = 256 * 1024
_PAGE_KEYS: Final = 2000


class RegisterRequest(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """A quorum read or write.

    Attributes:
        name: The name of the set of registers.
        key: The key of one register in that set.
        replicas: The names of the nodes that hold the set.
        r: The read quorum, as in `Quorum`; 0 means a majority.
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

    def __post_init__(self) -> None:
        majority = len(self.replicas) // 2 + 1
        self.r = self.r or majority
        self.w = self.w or majority

    @property
    def is_linearizable(self) -> bool:
        """Whether every read quorum overlaps every write quorum."""
        return not self.sloppy and self.r + self.w > len(self.replicas)


class _Load(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    key: str  # prefixed with the name of the set of registers
    name: str = ""
    replicas: tuple[str, ...] = ()  # empty in a hand-over, whose sender need not know them
    page: bool = False  # requests the registers of `name` whose keys follow `key`


# A stamp orders the writes of a register. It is a counter, and a random number that breaks ties.
_StampHalf = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class _Store(_Load, forbid_unknown_fields=True, kw_only=True):
    stamp: tuple[_StampHalf, _StampHalf]
    value: bytes | None
    # For a hint, the name of the replica that the value is meant for; empty for the receiver's own value.
    owner: str = ""


class Registers:
    """Runs quorum reads and writes, and serves this node's replica. It belongs to the control plane's loop.

    Args:
        send_request: Sends a system request to a member by name, which may be this node, with a timeout in seconds.
        live_members: Returns the names of the live members that are not retiring.
        confirm_requester: Returns when the running request was cancelled, or its client is known to wait for it.
        persist: Persists a write. Returns a future of its completion.
    """

    def __init__(
        self,
        send_request: Callable[[str, str, Any, float], Awaitable[Any]],
        live_members: Callable[[], Iterable[str]],
        confirm_requester: Callable[[], Awaitable[None]],
        settings: ReplicaSettings,
        persist: PersistWrite,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        wall: Callable[[], float],
    ) -> None:
        self._send_request = send_request
        self._live_members = live_members
        self._confirm_requester = confirm_requester
        self._settings = settings
        self._persist = persist
        self._loop = loop
        self._rng = rng
        self._wall = wall
        self._copies = RegisterStore(settings.registers_max, settings.hints_max, settings.effective_bytes_max())
        self._replica_sets: dict[str, frozenset[str]] = {}  # the replicas of the registers held here, by name
        self._tasks = TaskSet()
        self._handoff_task: asyncio.Task[None] | None = None

    def restore(self, copy: Copy) -> None:
        """Load a value that was stored on the disk."""
        owner = copy.space.removeprefix(_HINT_SPACE_PREFIX) if copy.space.startswith(_HINT_SPACE_PREFIX) else ""
        self._copies.store(copy.key.decode(), Register(copy.version, copy.value), owner)
        if owner:
            self._hand_over_soon()

    async def close(self) -> None:
        """Cancel the requests in flight and the hinted handoff."""
        await cancel_all(*self._tasks, self._handoff_task)

    @property
    def hint_count(self) -> int:
        """The number of values that this node keeps for other replicas."""
        return self._copies.hint_count

    def export(self, me: str) -> list[dict[str, Any]]:
        """Return a payload of `fdn.quorum.store` for each value here. This node's own values become hints for `me`."""
        held = [
            (me, self._copies.own()),
            *((owner, [*self._copies.hints_for(owner)]) for owner in self._copies.owners()),
        ]
        return [
            {"key": key, "stamp": register.stamp, "value": register.value, "owner": owner}
            for owner, registers in held
            for key, register in registers
        ]

    def peer_replicas(self) -> set[str]:
        """Return the names of the replicas of all registers that were written here since the start."""
        return set().union(*self._replica_sets.values())

    # -- as a replica

    def load(self, payload: Any) -> Any:
        """Serve `fdn.quorum.load`: return the stamp and value of one register, or a page of registers."""
        request = read(payload, _Load)
        self._check_replicas(request)
        if request.page:
            return self._page(request.name, request.key)
        register = self._copies.load(request.key)
        return [list(register.stamp), register.value]

    def holds(self, key: str) -> bool:
        """Return whether a register has a value or a tombstone here."""
        return self._copies.load(key) != NEVER

    async def first_id(self, name: str, replica: str, of: str) -> str:
        """Return the first node id that `replica` knows for the replica `of`; empty if it knows none."""
        fields = {"name": name, "key": "", "first_id_of": of}
        return str(await self._send_request(replica, "fdn.quorum.load", fields, _ATTEMPT_S))

    async def start_refill(self, replica: str, name: str, replicas: Collection[str]) -> None:
        """Read from a replica, which makes an empty one fetch the registers of the name."""
        fields = {"name": name, "key": "", "replicas": [*replicas]}
        await self._send_request(replica, "fdn.quorum.load", fields, TIMEOUT_S)

    async def fetch(self, name: str, replica: str) -> bool:
        """Fetch and store all registers of a name that another replica holds. Return whether it holds any."""
        fields = {"name": name, "key": "", "page": True}
        while page := await self._send_request(replica, "fdn.quorum.load", fields, TIMEOUT_S):
            await asyncio.gather(*(self.store({"key": key, "stamp": stamp, "value": it}) for key, stamp, it in page))
            fields["key"] = page[-1][0]
        return bool(fields["key"])

    def _page(self, name: str, after: str) -> list[Any]:
        own = (it for it in self._copies.own() if it[0] > after and it[0].startswith(f"{name}/"))
        page, size = [], 0
        for key, register in heapq.nsmallest(_PAGE_KEYS, own, key=lambda it: it[0]):
            page.append([key, list(register.stamp), register.value])
            if (size := size + len(key) + len(register.value or b"")) >= _PAGE_BYTES:
                break
        return page

    async def store(self, payload: Any) -> bool:
        """Serve `fdn.quorum.store`: store a value, and return once it is on the disk."""
        request = read(payload, _Store)
        self._check_replicas(request)
        try:
            self._copies.check(request.key, request.owner, request.value)
        except CopiesFull as error:
            raise Overloaded(str(error), hint=_FULL_HINT, full=True) from None
        if request.replicas:
            self._replica_sets[request.name] = frozenset(request.replicas)
        # The value is not readable before it is on the disk, because a crash could lose it.
        await self._persist(Copy(_space(request.owner), request.key.encode(), request.stamp, request.value))
        self._copies.store(request.key, Register(request.stamp, request.value), request.owner)
        if request.owner:
            self._hand_over_soon()
        return True

    def _check_replicas(self, request: _Load) -> None:
        replicas = frozenset(request.replicas)
        known = self._replica_sets.get(request.name, replicas)
        if replicas and known != replicas:
            raise Conflict(
                f"registers {request.name!r} are on {', '.join(sorted(known))}, not on {', '.join(sorted(replicas))}",
                hint="pass the same replicas on every node, or use another name for these registers",
            )

    # -- quorum reads and writes

    async def operate(self, request: RegisterRequest, new: tuple[bytes | None] | None) -> QuorumOperation:
        """Run a quorum read if `new` is None, and else write its one element. Return the finished operation.

        Raises:
            NoQuorum: Too few replicas replied in time. The error names the silent replicas and the reasons.
            Overloaded: Too many replicas are full for a quorum.
            ConfigError: Too few replicas have a `data_dir`.
            Conflict: Other callers have named different replicas.
            BadRequest: The quorum is invalid, or the value is too large.
        """
        if len(request.replicas) > _REPLICAS_MAX:
            message = f"registers {request.name!r} have {len(request.replicas):,} replicas"
            raise BadRequest(message, hint=f"name at most {_REPLICAS_MAX:,}; three or five are usual")
        try:
            quorum = Quorum(request.replicas, request.r, request.w)
        except ValueError as error:
            raise BadRequest(f"registers {request.name!r}: {error}") from None
        if new is not None and new[0] is not None and len(new[0]) > self._settings.value_bytes_max:
            raise BadRequest(f"{len(new[0])} bytes exceed replicas.value_bytes_max={self._settings.value_bytes_max}")
        operation = QuorumOperation(
            quorum,
            new,
            # The second half of a write's stamp.
            self._rng.getrandbits(62),
            # A writer may miss a failed write, or in a sloppy quorum any write. The time then lets the last one win.
            counter_min=int(self._wall() * 1000),
            stand_ins=self._stand_ins(request) if request.sloppy else None,
        )
        run = _PendingQuorumOperation(operation, request, self._loop.create_future(), self._loop.time())
        self._send_all(run, operation.begin())
        try:
            async with asyncio.timeout_at(run.ends_at):
                await run.done
        except TimeoutError:
            raise run.failure() from None
        return operation

    def _stand_ins(self, request: RegisterRequest) -> list[str]:
        """Return the stand-ins in an order that depends on the register, so that all nodes choose the same ones."""
        spare = [name for name in self._live_members() if name not in request.replicas]
        return sorted(spare, key=lambda name: digest_of(f"{request.name}/{request.key}/{name}".encode()))

    def _send_all(self, run: "_PendingQuorumOperation", steps: Sequence[ReplicaRequest]) -> None:
        for step in steps:
            self._tasks.keep(start_task(self._send_with_retries(run, step), self._loop))

    async def _send_with_retries(self, run: "_PendingQuorumOperation", step: ReplicaRequest) -> None:
        """Send one request to a replica, and retry until it replies. Stop retrying once the operation has ended."""
        request, operation = run.request, run.operation
        fields = {"name": request.name, "key": f"{request.name}/{request.key}", "replicas": request.replicas}
        while not run.done.cancelled():
            if self._loop.time() > run.began_at + _ATTEMPT_S and not run.done.done():
                await self._confirm_requester()  # a client that has left may have written a newer value
            if run.done.cancelled() or self._loop.time() >= run.ends_at:
                return
            timeout_s = min(_ATTEMPT_S, run.ends_at - self._loop.time())
            try:
                if isinstance(step, LoadRegister):
                    stamp, value = await self._send_request(step.node, "fdn.quorum.load", fields, timeout_s)
                    self._send_all(run, operation.loaded(step, Register((stamp[0], stamp[1]), value)))
                else:
                    await self._send_request(step.node, "fdn.quorum.store", fields | _store_fields(step), timeout_s)
                    operation.stored(step)
            except Conflict as error:
                settle(run.done, error)
                return
            except Error as error:
                if run.done.done():
                    return
                if error.facts.get("refills") and not request.is_linearizable:
                    fields["replicas"] = ()  # the replica then answers with what it has
                    continue
                run.errors[step.replica] = error.message
                # The request for a stand-in, or None to retry the same node.
                instead = operation.failed(step)
                if instead is None and error.facts.get("full"):
                    run.on_full(step.replica)
                if instead is None and isinstance(error, ConfigError):
                    run.on_diskless(step.replica, error)
                    return
                if instead is None:
                    await asyncio.sleep(_BACKOFF_S)
                else:
                    step = instead
                continue
            if operation.is_done and not run.done.done():
                run.done.set_result(None)
            return

    # -- hinted handoff

    def _hand_over_soon(self) -> None:
        if self._handoff_task is None or self._handoff_task.done():
            self._handoff_task = start_task(self._hand_over(), self._loop)

    async def _hand_over(self) -> None:
        while self._copies.hint_count:
            await asyncio.sleep(_HAND_OVER_S)
            live = {*self._live_members()}
            for owner in sorted(live.intersection(self._copies.owners())):
                with contextlib.suppress(Error):  # the next round retries
                    for key, register in self._copies.hints_for(owner):
                        fields = {"key": key, "stamp": register.stamp, "value": register.value}
                        await self._send_request(owner, "fdn.quorum.store", fields, _ATTEMPT_S)
                        if self._copies.drop_hint(owner, key, register.stamp):
                            self._persist(Forget(_space(owner), key.encode(), register.stamp))


class _PendingQuorumOperation:
    """A quorum operation with a waiting caller. `errors` holds the latest error of each replica."""

    def __init__(
        self, operation: QuorumOperation, request: RegisterRequest, done: asyncio.Future[None], began_at: float
    ) -> None:
        self.operation = operation
        self.request = request
        self.done = done
        self.began_at = began_at
        self.ends_at = began_at + bounded(request.timeout_s)
        self.errors: dict[str, str] = {}
        self._full: set[str] = set()
        self._diskless: set[str] = set()

    def on_diskless(self, replica: str, refusal: ConfigError) -> None:
        """Note that a replica has no disk, and fail the operation if the other replicas are too few."""
        self._diskless.add(replica)
        request = self.request
        if len(request.replicas) - len(self._diskless) < max(request.r, request.w):
            message = f"registers {request.name!r} have too few replicas with a disk: {refusal.message}"
            settle(
                self.done, ConfigError(message, hint=refusal.hint, maybe_carried_out=self.operation.may_have_written)
            )

    def on_full(self, replica: str) -> None:
        """Note that a replica has no room, and fail the operation if the other replicas are too few."""
        self._full.add(replica)
        request = self.request
        full = sorted(self._full.intersection(self.operation.missing))
        if len(request.replicas) - len(full) < request.w:
            message = f"{request.name}/{request.key}: no room on {', '.join(full)}: {self.errors[replica]}"
            settle(self.done, Overloaded(message, hint=_FULL_HINT, maybe_carried_out=self.operation.may_have_written))

    def failure(self) -> NoQuorum:
        """Return the error for the waiting caller."""
        missing = self.operation.missing
        reasons = "; ".join(f"{replica}: {self.errors.get(replica, 'no answer')}" for replica in missing)
        return NoQuorum(
            f"{self.request.name}/{self.request.key}: too few of {len(self.request.replicas)} replicas answered in "
            "time; "
            f"missing are {', '.join(missing)}",
            hint=reasons,
            missing=list(missing),
            maybe_carried_out=self.operation.may_have_written,
        )


def _store_fields(step: StoreRegister) -> dict[str, Any]:
    # `node` gets the request. It differs from `replica` if it is a stand-in.
    owner = "" if step.node == step.replica else step.replica
    return {"stamp": step.register.stamp, "value": step.register.value, "owner": owner}


def _space(owner: str) -> str:
    return f"{_HINT_SPACE_PREFIX}{owner}" if owner else _OWN_SPACE
