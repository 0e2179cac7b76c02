"""Leaderless data as a part of a node: quorum registers, CRDTs and their storage.

The part is loaded by the first request, by the first message from a member, or by stored data in the data directory. A
node that is stateless or has no disk holds no replica, and forwards CRDT requests to a member that does. A retiring
node first hands its data over to up to three other members.
"""

import asyncio
import contextlib
import functools
import hashlib
import logging
import math
import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.consensus.storage.errors import StorageError
from fdn.consensus.storage.rollback_mark import Trust
from fdn.consensus.storage.versioned_values import Copy, CopyStorage, Forget
from fdn.coordination.leaderless.crdt_driver import SPACE, EventualDriver
from fdn.coordination.leaderless.crdts import CrdtKind, ObjectUpdate
from fdn.coordination.leaderless.first_sync import FirstSync
from fdn.coordination.leaderless.registers import RegisterRequest, Registers
from fdn.coordination.leaderless.replica_holders import KEY_PREFIX, ReplicaHolders
from fdn.coordination.leaderless.replica_holders import SPACE as ROLLBACK_SPACE
from fdn.coordination.leaderless.replica_rollback import ReplicaRollback
from fdn.coordination.leaderless.tombstone_horizon import TombstoneHorizon
from fdn.errors import ConfigError, Conflict, DeadlineExceeded, Error, Unreachable
from fdn.migrations.copies import add_checksums
from fdn.parts import PartOf
from fdn.runtime.control.control_requests import session_var
from fdn.runtime.control.request_fields import TIMEOUT_S, bytes_of, read
from fdn.runtime.loops.storage_thread import StorageThread
from fdn.runtime.membership.disks import has_disk, no_disk_error, sees_disk
from fdn.runtime.membership.identity import COPIES_FILE
from fdn.runtime.membership.view import Member, NodeState, View
from fdn.runtime.parts.hand_over import PendingMove, StopSafety, eligible_successors, is_retiring, no_successor_reason
from fdn.runtime.parts.part import Part
from fdn.scopes.background import settle, start_task, stop_task
from fdn.system_requests.reason_codes import reason_of
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("LeaderlessPart",)

_log = logging.getLogger(__name__)
# How long damage that the start has found is listed as a problem.
_LOSS_SHOWN_S: Final = 600.0
_LIVE_STATUSES: Final = ("alive", "suspect")
_HAND_OVER_SUBJECT: Final = "the eventual data and quorum registers"
_SUCCESSORS_MAX: Final = 3
_PEER_REPLY_S: Final = 1.5  # the wait for one reply of a member, during the first sync
_CHANGE_VALID_S: Final = 1.0  # for a forwarded change: less than a node needs to give a frozen member up
_STORES_MAX: Final = 64  # registers in flight to a successor


class _HandOverPayload(msgspec.Struct, forbid_unknown_fields=True):
    """The payload of `fdn.eventual.store`: one batch of CRDT entries from a retiring member."""

    sender: str
    entries: bytes = b""


class _Replicas(msgspec.Struct):
    name: str = ""
    replicas: tuple[str, ...] = ()


class _ReplicaRequest(_Replicas):
    """The fields of `fdn.quorum.load` and `fdn.quorum.store` that concern a replica's recovery."""

    key: str = ""
    first_id_of: str = ""  # requests the first node id that is known for this replica of `name`


class _CrdtReadPayload(msgspec.Struct, forbid_unknown_fields=True):
    kind: CrdtKind
    name: str
    key: str | None = None  # for a set or a map: read only this element or key
    timeout_s: float = TIMEOUT_S


class _CrdtChangePayload(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The payload of `fdn.eventual.change`: an `ObjectUpdate` as clients send it."""

    kind: CrdtKind
    name: str
    key: str = ""
    value: Any = b""
    amount: int = 0
    gone: bool = False
    timeout_s: float = TIMEOUT_S
    expires_at: float = math.inf  # by the cluster's time; a node sets it when it forwards the change


def _affinity(node: str, member: str) -> bytes:
    """Return the rendezvous hash of a stateless node and a member with a replica."""
    return hashlib.blake2b(f"{node} {member}".encode(), digest_size=8).digest()


class LeaderlessPart(Part):
    """Runs quorum registers and CRDTs on the control plane."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        settings, wall, rng = kernel.settings.replicas, kernel.wall, random.Random(kernel.rng.getrandbits(64))
        self._control = control = kernel.control
        self._identity = kernel.identity
        self._is_stateless = kernel.settings.stateless
        self._is_replica = kernel.identity.folder is not None and not self._is_stateless
        self._loop = loop = kernel.host.loop
        self._members: Mapping[str, Member] = {}
        self._thread: StorageThread[Copy | Forget, list[Copy]] | None = None
        self._pending_writes: set[asyncio.Future[None]] = set()
        # Once the storage has failed, every further write fails with this error.
        self._failure: StorageError | None = None
        self._hand_over_task: asyncio.Task[str] | None = None
        # Why the last hand-over has failed, or empty.
        self._obstacle = ""
        # The damage that the start has found in the storage, and the time until which `problems` reports it.
        self._loss, self._loss_shown_until = "", 0.0
        self.eventual = EventualDriver(control, settings, self._persist, loop, rng, wall)
        self.registers = Registers(
            self._send_request, self._staying, self._confirm_requester, settings, self._persist, loop, rng, wall
        )
        self._holders, self._rollback = self._recovery_from(())
        self._first_sync = FirstSync(self.eventual, control.send_request)
        self._has_seen_disk = False
        self._horizon: TombstoneHorizon | None = None
        self._changed_at_node = ""  # the member to which this node has forwarded its latest change

    def _recovery_from(self, stored: Sequence[Copy]) -> tuple[ReplicaHolders, ReplicaRollback]:
        first_ids = [copy for copy in stored if copy.key.startswith(KEY_PREFIX)]
        others = [copy for copy in stored if not copy.key.startswith(KEY_PREFIX)]
        holders = ReplicaHolders(first_ids, self._persist, self.registers.start_refill)
        return holders, ReplicaRollback(others, self._persist, self.registers, holders, self._identity)

    async def start(self) -> None:
        """Load the stored data, and begin a recovery if the file may have lost writes.

        Raises:
            ConfigError: The storage cannot be read.
            Unreachable: The disk fails at the first use, when the storage is created.
        """
        folder = self._identity.folder
        wall_ms = int(self.kernel.wall() * 1000)
        has_copies = self._identity.has_copies
        if folder is None or (self._is_stateless and not has_copies):
            return
        storage = CopyStorage(folder / COPIES_FILE, add_checksums)
        self._thread = StorageThread(storage, f"fdn-copies-{self._identity.name}", self._loop, self._on_failure)
        try:
            found = await self._thread.open()
        except StorageError as error:
            if has_copies:
                raise ConfigError(str(error)) from error
            self._on_failure(error)
            failed = f"the disk of node {self._identity.name} has failed: {error.__cause__ or error}"
            raise Unreachable(failed, hint="use another node, or repair the disk and restart this one") from error
        for copy in found:
            if copy.space != ROLLBACK_SPACE:
                (self.eventual if copy.space == SPACE else self.registers).restore(copy)
        self._first_sync.is_done = not self.eventual.is_empty()
        self._holders, self._rollback = self._recovery_from([copy for copy in found if copy.space == ROLLBACK_SPACE])
        # `Trust.CURRENT` is 0, so a true value means that the file may have lost writes.
        if storage.trust:
            self._rollback.begin(storage.trust, wall_ms)
        elif not found:
            self._rollback.begin_empty(wall_ms)
        # After a rollback, this node's earlier entries may be lost, so it writes under another id.
        self.eventual.write_as(self._rollback.writer)
        self._horizon = TombstoneHorizon(found, self._persist, self.kernel.settings.replicas.removed_s)
        self._horizon.on_members(self._members.values(), self.kernel.wall())
        self.eventual.horizon = self._horizon.advance
        if storage.trust is Trust.ROLLED_BACK:
            what = f"had {storage.damaged} damaged value(s)" if storage.damaged else "is older than it was"
            self._loss, self._loss_shown_until = f"{folder / COPIES_FILE} {what}", self._loop.time() + _LOSS_SHOWN_S
            _log.error("%s; this node takes the missing values from the other members", self._loss)

    def problems(self) -> Iterator[Problem]:
        name, waiting = self._identity.name, self._rollback.waiting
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
        if self._hand_over_task is None:
            if self.eventual.is_empty() and not self.registers.export(self._identity.name):
                return ()
            if not (eligible := eligible_successors(self._members)):
                return [PendingMove(_HAND_OVER_SUBJECT, no_successor_reason(self._members))]
            peers = self.registers.peer_replicas()
            # False sorts first: prefer the members that replicate this node's registers already.
            eligible.sort(key=lambda it: it.name not in peers)
            self._hand_over_task = start_task(self._hand_over_to(eligible[:_SUCCESSORS_MAX]))
        if not self._hand_over_task.done():
            return [PendingMove(_HAND_OVER_SUBJECT, self._obstacle)]
        # The result is empty after a success. After a failure, the next call starts a new hand-over.
        self._obstacle, self._hand_over_task = self._hand_over_task.result(), None
        return [PendingMove(_HAND_OVER_SUBJECT, self._obstacle)] if self._obstacle else ()

    def is_safe_to_stop(self) -> StopSafety:
        is_last = not self.eventual.is_empty() and not eligible_successors(self._members)
        # The tuple of risks is empty unless `is_last`.
        return StopSafety(("the last lasting copy of the eventual data",) * is_last)

    async def _store_on(self, node: str, batches: Iterable[bytes]) -> None:
        """Store CRDT entries on a member, if it replies."""
        with contextlib.suppress(Error):
            for body in batches:
                batch = {"sender": self._identity.node, "entries": body}
                await self._control.send_request(node, "fdn.eventual.store", batch, _PEER_REPLY_S)

    async def _hand_over_to(self, targets: Sequence[Member]) -> str:
        """Store all local data on each of `targets`. Return why that failed, or "" on success."""
        for member in targets:
            send = functools.partial(self._control.send_request, member.node, timeout_s=TIMEOUT_S)
            registers = self.registers.export(self._identity.name)
            try:
                for body in self.eventual.batches():
                    await send("fdn.eventual.store", {"sender": self._identity.node, "entries": body})
                for start in range(0, len(registers), _STORES_MAX):
                    await asyncio.gather(
                        *(send("fdn.quorum.store", it) for it in registers[start : start + _STORES_MAX])
                    )
                await send("fdn.eventual.store", {"sender": self._identity.node})  # fails if the successor retires too
            except Error as error:
                return f"{member.name}: {error}"
        return ""

    def _staying(self) -> list[str]:
        """Return the names of the live members that can hold a replica, and are not retiring."""
        return [it.name for it in self._members.values() if has_disk(it) and not is_retiring(it)]

    def _stateful_members(self) -> list[Member]:
        return [it for it in self._members.values() if it.status in _LIVE_STATUSES and not it.is_stateless]

    def _peers(self) -> list[Member]:
        return [it for it in self._stateful_members() if not it.me]

    async def _forward_during_first_sync(self, name: str, payload: Any) -> Any:
        """Wait briefly for the first sync. If it goes on, return a fuller member's reply; otherwise None."""
        if not self._first_sync.is_done:
            await self._first_sync.wait(self._peers())
        if source := self._first_sync.source:
            with contextlib.suppress(Error):  # a partitioned node still answers
                return await self._control.send_request(source, name, payload, _PEER_REPLY_S)
        return None

    async def _forward(self, name: str, payload: Any) -> Any:
        """Forward a request to a member with a replica.

        A node sticks to one member, so that it reads its own writes. A change expires soon. Otherwise it could wait in
        a frozen member, and then undo the changes that this node has since made at another member.
        """
        eligible = [it for it in self._peers() if has_disk(it)]
        if self._is_stateless and not eligible:  # a member without a disk refuses the request, unless it runs 0.6.0
            eligible = [it for it in self._peers() if it.raft_status is not None]
        if not eligible:
            raise self._no_replica_error()
        me = self._identity.name
        member = max(eligible, key=lambda it: (it.reachable, it.state is NodeState.SERVING, _affinity(me, it.name)))
        send = functools.partial(self._control.send_request, member.node, name, timeout_s=TIMEOUT_S)
        if name != "fdn.eventual.change" or not isinstance(payload, dict) or not self._identity.may_write("key_rules"):
            return await send(payload)
        self._changed_at_node = member.node
        try:
            return await send(payload | {"expires_at": self.kernel.wall() + _CHANGE_VALID_S})
        except DeadlineExceeded as error:
            if reason_of(error) != "expired" or self._changed_at_node != member.node:
                raise
            # The member runs, so its link or its clock is the cause.
            return await send(payload | {"expires_at": error.facts["now"] + TIMEOUT_S})

    def _no_replica_error(self) -> Error:
        """Return the error for a CRDT request that no member serves. A member out of reach may have a disk."""
        if self._is_stateless or self._has_seen_disk or self.kernel.events.gate.is_cut_off:
            return Unreachable("no living member holds eventual data", hint="start a node with a data_dir")
        return no_disk_error("eventual counters, sets or maps")

    async def close(self) -> None:
        """Stop all work, and close the storage. Idempotent."""
        await stop_task(self._hand_over_task)
        await self._first_sync.close()
        await self._holders.close()
        await self._rollback.close()
        self.eventual.close()
        await self.registers.close()
        if self._thread is not None:
            await self._thread.close()

    def on_view(self, view: View) -> None:
        """Update the anti-entropy peers, and cancel the hand-over if this node has stopped retiring."""
        self._members = view.members
        self._has_seen_disk = self._has_seen_disk or sees_disk(view.members)
        self._holders.on_members(self._stateful_members())
        if self._horizon is not None:
            self._horizon.on_members(view.members.values(), self.kernel.wall())
        if self._hand_over_task is not None and not self.kernel.consensus.is_retiring:
            self._hand_over_task.cancel()
            self._hand_over_task, self._obstacle = None, ""
        if self._is_replica or not self.eventual.is_empty():  # a former replica still passes its entries on
            self.eventual.on_members(frozenset(it.node for it in self._stateful_members() if not it.me))

    def on_message(self, sender: str, protocol: str, body: msgspec.Raw | bytearray) -> None:
        if self._is_replica or not self.eventual.is_empty():
            self.eventual.on_message(sender, body)

    async def handle_request(self, name: str, payload: Any) -> Any:
        """Serve a system request; `docs/spec/0001-wire.md` lists them.

        Raises:
            BadRequest: The payload is invalid for this request.
            Error: The request has failed.
        """
        match name:
            case "fdn.eventual.change" | "fdn.eventual.read" if not self._is_replica:
                return await self._forward(name, payload)
            case "fdn.quorum.load" | "fdn.quorum.store" | "fdn.eventual.store" if self._is_stateless:
                raise Conflict(
                    f"node {self._identity.name} is stateless, and holds no replica",
                    hint="list only nodes without the setting `stateless` in `replicas`",
                )
            case "fdn.quorum.load" | "fdn.quorum.store" | "fdn.eventual.store" if not self._is_replica:
                raise ConfigError(
                    f"node {self._identity.name} has no data_dir, and holds no replica",
                    hint='give each node in `replicas` a data_dir; with ":temp:", the data ends with that node',
                )
            case "fdn.quorum.load":
                return await self._load(payload)
            case "fdn.quorum.store":
                await self.registers.store(payload)
                self._note_held(read(payload, _ReplicaRequest))
                return True
            case "fdn.quorum.read":
                done = await self.registers.operate(read(payload, RegisterRequest), None)
                # `said` is the version that each replica has reported.
                return {"value": done.result.value, "version": done.result.stamp, "said": done.reported}
            case "fdn.quorum.write":
                request = read(payload, RegisterRequest)
                new = None if request.value is None else bytes_of(request.value)
                # The tuple marks a write, so that a write of None differs from a read.
                return (await self.registers.operate(request, (new,))).result.stamp
            case "fdn.eventual.change":
                it = read(payload, _CrdtChangePayload)
                change = ObjectUpdate(it.kind, it.name, it.key, bytes_of(it.value), it.amount, it.gone)
                if change.gone:  # a removal covers only the entries that a replica holds
                    await self._forward_during_first_sync(name, payload)
                if (now := self.kernel.wall()) > it.expires_at:
                    raise DeadlineExceeded(
                        f"the change has reached node {self._identity.name} too late",
                        hint="repeat it",
                        reason="expired",
                        now=now,
                        maybe_carried_out=False,
                    )
                changed = await self.eventual.change(change)
                if source := self._first_sync.source:  # that member answers the reads, which must see this change
                    await self._store_on(source, changed)
                return None
            case "fdn.eventual.store":
                batch = read(payload, _HandOverPayload)
                if self.kernel.consensus.is_retiring:
                    raise Conflict("this node retires too", hint="retire one node at a time")
                return await self.eventual.store(batch.sender, batch.entries) if batch.entries else None
            case "fdn.eventual.root":
                return self.eventual.entry_count() if payload == {"count": True} else self.eventual.root()
        # The remaining request is `fdn.eventual.read`.
        query = read(payload, _CrdtReadPayload)
        found = await self._forward_during_first_sync(name, payload)
        return self.eventual.read(query.kind, query.name, query.key) if found is None else found

    async def _load(self, payload: Any) -> Any:
        request = read(payload, _ReplicaRequest)
        if request.first_id_of:
            return self._holders.first_ids(request.name).get(request.first_id_of, "")
        if self._identity.name in request.replicas:
            await self._rollback.wait_until_current(request.name, request.replicas)
        found = self.registers.load(payload)
        self._note_held(request)
        return found

    def _note_held(self, request: _ReplicaRequest) -> None:
        if self._identity.name in request.replicas and self.registers.holds(request.key):
            self._rollback.note_held(request.name, request.replicas)

    async def _confirm_requester(self) -> None:
        await self._control.requests.clients.confirm(session_var.get())

    async def _send_request(self, member: str, request: str, payload: Any, timeout_s: float) -> Any:
        found = next((it for it in self._members.values() if it.name == member and it.status in _LIVE_STATUSES), None)
        if found is None:
            raise Unreachable(f"no living member is named {member!r}")
        return await self._control.send_request(found.node, request, payload, timeout_s)

    # -- the disk

    def _persist(self, write: Copy | Forget) -> "asyncio.Future[None]":
        """Queue a write for the storage thread, and return a future of its completion."""
        assert self._thread is not None  # a node without storage holds no replica
        written: asyncio.Future[None] = self._loop.create_future()
        if self._failure is not None:
            self._fail(written, self._failure)
            return written
        self._pending_writes.add(written)

        def done() -> None:
            self._pending_writes.discard(written)
            settle(written)

        self._thread.write(write, done)
        return written

    def _on_failure(self, error: StorageError) -> None:
        remedy = "free or repair the disk, then restart the node"
        self.kernel.consensus.report("replicas", f"the storage of eventual and quorum data failed: {error}; {remedy}")
        self._failure = error
        waiting, self._pending_writes = self._pending_writes, set()
        for written in waiting:
            self._fail(written, error)

    @staticmethod
    def _fail(written: "asyncio.Future[None]", why: StorageError) -> None:
        if not written.done():
            hint = "restart the node"
            written.set_exception(Error(f"this node's disk has failed: {why}", hint=hint, maybe_carried_out=True))
            written.exception()  # marks the exception as retrieved, because not every write is awaited
