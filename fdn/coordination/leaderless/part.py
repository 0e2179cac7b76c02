"""Leaderless data as a part of a node: quorum registers, CRDTs and their storage.

The part is loaded by the first request, by the first message from a member, or by stored data in the data directory. A
stateless node holds no replica, and forwards CRDT requests to a member that does. A retiring node first hands its data
over to up to three other members.
"""

import asyncio
import functools
import hashlib
import logging
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.background import settle, start_task, stop_task
from fdn.consensus.storage import Copy, CopyStorage, Forget, StorageError
from fdn.consensus.storage.mark import Trust
from fdn.coordination.leaderless.eventual import SPACE, EventualDriver
from fdn.coordination.leaderless.objects import CrdtKind, ObjectUpdate
from fdn.coordination.leaderless.registers import RegisterNetwork, RegisterRequest, Registers
from fdn.coordination.leaderless.rollback import SPACE as ROLLBACK_SPACE
from fdn.coordination.leaderless.rollback import ReplicaRollback
from fdn.errors import ConfigError, Conflict, Error, Unreachable
from fdn.parts import PartOf
from fdn.problems import Problem
from fdn.runtime.control.request_fields import TIMEOUT_S, bytes_of, read
from fdn.runtime.loops.storage_thread import StorageThread
from fdn.runtime.membership.identity import COPIES_FILE
from fdn.runtime.membership.view import Member, NodeState, View
from fdn.runtime.parts.hand_over import PendingMove, StopSafety, heirs, is_retiring, no_heir
from fdn.runtime.parts.part import Part

if TYPE_CHECKING:
    from fdn.kernel import Kernel

__all__ = ("LeaderlessPart",)

_log = logging.getLogger(__name__)
_LOSS_SHOWN_S: Final = 600.0
_LIVING: Final = ("alive", "suspect")
_WHAT: Final = "the eventual data and quorum registers"
_HEIRS_MAX: Final = 3
_STORES_MAX: Final = 64  # registers in flight to a successor


class _Bequest(msgspec.Struct, forbid_unknown_fields=True):
    """The payload of `fdn.eventual.store`: one batch of CRDT entries from a retiring member."""

    sender: str
    entries: bytes = b""


class _Replicas(msgspec.Struct):
    name: str = ""
    replicas: tuple[str, ...] = ()


class _Look(msgspec.Struct, forbid_unknown_fields=True):
    kind: CrdtKind
    name: str
    key: str | None = None  # for a set or a map: read only this element or key
    timeout_s: float = TIMEOUT_S


class _Wanted(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The payload of `fdn.eventual.change`: an `ObjectUpdate` as clients send it."""

    kind: CrdtKind
    name: str
    key: str = ""
    value: Any = b""
    amount: int = 0
    gone: bool = False
    timeout_s: float = TIMEOUT_S


def _affinity(node: str, keeper: str) -> bytes:
    """Return the rendezvous hash of a stateless node and a member with a replica."""
    return hashlib.blake2b(f"{node} {keeper}".encode(), digest_size=8).digest()


class LeaderlessPart(Part):
    """Runs quorum registers and CRDTs on the control plane."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        settings, wall, rng = kernel.settings.replicas, kernel.wall, random.Random(kernel.rng.getrandbits(64))
        self._control = control = kernel.control
        self._identity = kernel.identity
        self._is_stateless = kernel.settings.stateless
        self._loop = loop = kernel.host.loop
        self._members: Mapping[str, Member] = {}
        self._thread: StorageThread[Copy | Forget, list[Copy]] | None = None
        self._keeping: set[asyncio.Future[None]] = set()
        self._failure: StorageError | None = None
        self._bequeathing: asyncio.Task[str] | None = None
        self._obstacle = ""
        self._rollback: ReplicaRollback | None = None
        self._loss, self._loss_shown_until = "", 0.0
        cluster = RegisterNetwork(self._ask, self._staying)
        self.eventual = EventualDriver(control, settings, self._keep, loop, rng, wall)
        self.registers = Registers(cluster, settings, self._keep, loop, rng, wall)

    async def start(self) -> None:
        """Load the stored data, and begin a recovery if the file may have lost writes.

        Raises:
            ConfigError: The storage cannot be read.
        """
        folder = self._identity.folder
        if folder is None or (self._is_stateless and not self._identity.has_copies):
            return
        storage = CopyStorage(folder / COPIES_FILE)
        self._thread = StorageThread(storage, f"fdn-copies-{self._identity.name}", self._loop, self._on_failure)
        try:
            found = await self._thread.open()
        except StorageError as error:
            raise ConfigError(str(error)) from error
        for copy in found:
            if copy.space != ROLLBACK_SPACE:
                (self.eventual if copy.space == SPACE else self.registers).restore(copy)
        stored = [copy for copy in found if copy.space == ROLLBACK_SPACE]
        self._rollback = ReplicaRollback(stored, self._keep, self.registers.fetch)
        if storage.trust:
            self._rollback.begin(storage.trust, int(self.kernel.wall() * 1000))
        self.eventual.write_as(self._rollback.writer)
        if storage.trust is Trust.ROLLED_BACK:
            what = f"had {storage.damaged} damaged value(s)" if storage.damaged else "is older than it was"
            self._loss, self._loss_shown_until = f"{folder / COPIES_FILE} {what}", self._loop.time() + _LOSS_SHOWN_S
            _log.error("%s; this node takes the missing values from the other members", self._loss)

    def problems(self) -> Iterator[Problem]:
        name, waiting = self._identity.name, self._rollback.waiting if self._rollback else {}
        problem = functools.partial(Problem, subject=f"copies@{name}", level="critical", node=name, look="fdn members")
        if self._loop.time() < self._loss_shown_until:
            reason = f"{self._loss}; values that no other member holds are lost; check the disk"
            yield problem(
                kind="store_damaged", sentence=f"The eventual and quorum data of {name} was damaged", reason=reason
            )
        if waiting:
            sentence = f"The quorum registers of {name} may have gone back in time"
            yield problem(kind="store_rolled_back", sentence=sentence, reason=next(iter(waiting.values())))

    async def hand_over(self) -> Sequence[PendingMove]:
        if self._bequeathing is None:
            if self.eventual.is_empty() and not self.registers.bequests(self._identity.name):
                return ()
            able = [it for it in heirs(self._members) if not it.is_outdated]
            if not able:
                outdated = ", ".join(it.name for it in heirs(self._members))
                return [PendingMove(_WHAT, f"upgrade {outdated} first" if outdated else no_heir(self._members))]
            fellows = self.registers.fellow_replicas()
            able.sort(key=lambda it: it.name not in fellows)
            self._bequeathing = start_task(self._bequeath(able[:_HEIRS_MAX]))
        if not self._bequeathing.done():
            return [PendingMove(_WHAT, self._obstacle)]
        self._obstacle, self._bequeathing = self._bequeathing.result(), None
        return [PendingMove(_WHAT, self._obstacle)] if self._obstacle else ()

    def is_safe_to_stop(self) -> StopSafety:
        is_last = not self.eventual.is_empty() and not heirs(self._members)
        return StopSafety(("the last lasting copy of the eventual data",) * is_last)

    async def _bequeath(self, keepers: Sequence[Member]) -> str:
        """Store all local data on each of `keepers`. Return why that failed, or "" on success."""
        for keeper in keepers:
            ask = functools.partial(self._control.ask, keeper.node, timeout_s=TIMEOUT_S)
            registers = self.registers.bequests(self._identity.name)
            try:
                for body in self.eventual.batches():
                    await ask("fdn.eventual.store", {"sender": self._identity.node, "entries": body})
                for start in range(0, len(registers), _STORES_MAX):
                    await asyncio.gather(
                        *(ask("fdn.quorum.store", it) for it in registers[start : start + _STORES_MAX])
                    )
                await ask("fdn.eventual.store", {"sender": self._identity.node})  # fails if the successor retires too
            except Error as error:
                return f"{keeper.name}: {error}"
        return ""

    def _staying(self) -> list[str]:
        """Return the names of the live members that can hold a replica, and are not retiring."""
        return [it.name for it in self._keepers() if not is_retiring(it)]

    def _keepers(self) -> list[Member]:
        return [it for it in self._members.values() if it.status in _LIVING and not it.is_stateless]

    async def _pass_on(self, name: str, payload: Any) -> Any:
        """Forward a request to a member with a replica.

        A node sticks to one member, so that it reads its own writes.
        """
        if not (able := [it for it in self._keepers() if it.standing is not None and not it.me]):
            raise Unreachable(
                f"node {self._identity.name} is stateless, and no living member holds eventual data",
                hint="start a node without the setting `stateless`",
            )
        me = self._identity.name
        keeper = max(able, key=lambda it: (it.reachable, it.state is NodeState.SERVING, _affinity(me, it.name)))
        return await self._control.ask(keeper.node, name, payload, TIMEOUT_S)

    async def close(self) -> None:
        """Stop all work, and close the storage. Idempotent."""
        await stop_task(self._bequeathing)
        if self._rollback is not None:
            await self._rollback.close()
        self.eventual.close()
        await self.registers.close()
        if self._thread is not None:
            await self._thread.close()

    def on_view(self, view: View) -> None:
        """Update the anti-entropy peers, and cancel the hand-over if this node has stopped retiring."""
        self._members = view.members
        if self._bequeathing is not None and not self.kernel.consensus.is_retiring:
            self._bequeathing.cancel()
            self._bequeathing, self._obstacle = None, ""
        if not self._is_stateless or not self.eventual.is_empty():  # a former replica still passes its entries on
            self.eventual.on_members(frozenset(it.node for it in self._keepers() if not it.me))

    def on_message(self, sender: str, protocol: str, body: msgspec.Raw | bytearray) -> None:
        if not self._is_stateless or not self.eventual.is_empty():
            self.eventual.on_message(sender, body)

    async def answer(self, name: str, payload: Any) -> Any:
        """Serve a system request; `docs/spec/0001-wire.md` lists them.

        Raises:
            BadRequest: The payload is invalid for this request.
            Error: The request has failed.
        """
        match name:
            case "fdn.eventual.change" | "fdn.eventual.read" if self._is_stateless:
                return await self._pass_on(name, payload)
            case "fdn.quorum.load" | "fdn.quorum.store" | "fdn.eventual.store" if self._is_stateless:
                raise Conflict(
                    f"node {self._identity.name} is stateless, and holds no replica",
                    hint="list only nodes without the setting `stateless` in `replicas`",
                )
            case "fdn.quorum.load":
                me, asked_of = self._identity.name, read(payload, _Replicas)
                if self._rollback is not None and me in asked_of.replicas:
                    await self._rollback.wait_until_current(asked_of.name, [it for it in asked_of.replicas if it != me])
                return self.registers.load(payload)
            case "fdn.quorum.store":
                return await self.registers.store(payload)
            case "fdn.quorum.read":
                done = await self.registers.operate(read(payload, RegisterRequest), None)
                return {"value": done.result.value, "version": done.result.stamp, "said": done.said}
            case "fdn.quorum.write":
                asked = read(payload, RegisterRequest)
                new = None if asked.value is None else bytes_of(asked.value)
                return (await self.registers.operate(asked, (new,))).result.stamp
            case "fdn.eventual.change":
                it = read(payload, _Wanted)
                change = ObjectUpdate(it.kind, it.name, it.key, bytes_of(it.value), it.amount, it.gone)
                return await self.eventual.change(change)
            case "fdn.eventual.store":
                bequest = read(payload, _Bequest)
                if self.kernel.consensus.is_retiring:
                    raise Conflict("this node retires too", hint="retire one node at a time")
                return await self.eventual.store(bequest.sender, bequest.entries) if bequest.entries else None
            case "fdn.eventual.root":
                return self.eventual.root()
        look = read(payload, _Look)
        return self.eventual.read(look.kind, look.name, look.key)

    async def _ask(self, member: str, request: str, payload: Any, timeout_s: float) -> Any:
        found = next((it for it in self._members.values() if it.name == member and it.status in _LIVING), None)
        if found is None:
            raise Unreachable(f"no living member is named {member!r}")
        return await self._control.ask(found.node, request, payload, timeout_s)

    # -- the disk

    def _keep(self, write: Copy | Forget) -> "asyncio.Future[None] | None":
        """Queue a write for the storage thread. Return a future of its completion, or None without a disk."""
        if self._thread is None:
            return None
        kept: asyncio.Future[None] = self._loop.create_future()
        if self._failure is not None:
            self._fail(kept, self._failure)
            return kept
        self._keeping.add(kept)

        def done() -> None:
            self._keeping.discard(kept)
            settle(kept)

        self._thread.write(write, done)
        return kept

    def _on_failure(self, error: StorageError) -> None:
        remedy = "free or repair the disk, then restart the node"
        self.kernel.consensus.report("replicas", f"the storage of eventual and quorum data failed: {error}; {remedy}")
        self._failure = error
        waiting, self._keeping = self._keeping, set()
        for kept in waiting:
            self._fail(kept, error)

    @staticmethod
    def _fail(kept: "asyncio.Future[None]", why: StorageError) -> None:
        if not kept.done():
            hint = "restart the node"
            kept.set_exception(Error(f"this node's disk has failed: {why}", hint=hint, maybe_carried_out=True))
            kept.exception()  # marks the exception as retrieved, because not every write is awaited
