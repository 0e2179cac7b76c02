"""A node's place in what the cluster keeps together, before it has any part in it.

It tells the others what this node could do, takes over the cluster's id, and wakes `fdn.coordination.member` when
somebody wants something of consensus, and `fdn.coordination.leaderless.part` when somebody wants what needs no leader.
It imports nothing of either, so a node that never uses them does not pay for them.
"""

import asyncio
import importlib
import logging
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import Error
from fdn.runtime.control_plane import ControlPlane
from fdn.runtime.control_requests import Answer
from fdn.runtime.identity import COPIES_FILE, NodeIdentity
from fdn.runtime.view import Member, Standing, View
from fdn.settings import Settings

if TYPE_CHECKING:
    from fdn.coordination.leaderless.part import LeaderlessPart
    from fdn.coordination.member import ConsensusMember

__all__ = ("EVENTUAL", "PROTOCOLS", "RAFT", "LazyConsensus")

_log = logging.getLogger("fdn.coordination.place")
_PROBLEM_CHARS_MAX: Final = 600  # problems travel in the gossiped record
RAFT: Final = "fdn.raft"
PROTOCOLS: Final = (RAFT, "fdn.consensus", "fdn.detour", "fdn.acknowledged")
EVENTUAL: Final = "fdn.eventual"
_REQUESTS: Final = (
    "fdn.kv.get",
    "fdn.kv.txn",
    "fdn.kv.watch",
    "fdn.raft.change",
    "fdn.raft.digest",
    "fdn.raft.peers",
    "fdn.raft.snapshot",
    "fdn.raft.status",
    "fdn.raft.transfer",
    "fdn.session.open",
    "fdn.session.renew",
    "fdn.session.close",
    "fdn.line.enter",
    "fdn.line.wait",
    "fdn.line.leave",
    "fdn.line.tell",
    "fdn.line.push",
    "fdn.line.resize",
    "fdn.line.look",
)
_LEADERLESS_REQUESTS: Final = (
    "fdn.eventual.change",
    "fdn.eventual.read",
    "fdn.eventual.root",
    "fdn.quorum.load",
    "fdn.quorum.read",
    "fdn.quorum.store",
    "fdn.quorum.write",
)
_EARLY_MAX: Final = 256  # messages kept while the seat is made ready


class LazyConsensus:
    """See the module. It belongs to the control plane's loop, and is its guest.

    Args:
        chance: Makes the source of all chance, when it is needed.
        boottime: See `fdn.coordination.group.Group`.
        wall: Seconds since 1970.

    Attributes:
        members: The cluster, by node id.
        foreign: Members that belong to a cluster with another id.
        restrict: Why a member may not do an act to something; None for who may do everything. Without it all may.
    """

    def __init__(
        self,
        control: ControlPlane,
        settings: Settings,
        identity: NodeIdentity,
        loop: asyncio.AbstractEventLoop,
        chance: Callable[[], random.Random],
        boottime: Callable[[], float],
        wall: Callable[[], float],
    ) -> None:
        self.control = control
        self.settings = settings
        self.identity = identity
        self.members: dict[str, Member] = {}
        self.foreign: set[str] = set()
        self.restrict: Callable[[str], Callable[[str, str], Error | None] | None] | None = None
        self._loop = loop
        self._chance = chance
        self._boottime = boottime
        self._wall = wall
        self._leaderless: asyncio.Task[LeaderlessPart] | None = None
        self._problems: dict[str, str] = {}
        self._stood: tuple[str, int, tuple[str, ...], bool] = ("", 0, (), False)
        self._seat: ConsensusMember | None = None
        self._waking: asyncio.Task[ConsensusMember] | None = None
        self._importing = asyncio.Lock()
        self._early: list[tuple[str, str, bytes]] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False

    async def start(self) -> None:
        """Tell who we are to consensus, and take part in it if we have before, or are expected to.

        Raises:
            ConfigError: The log cannot be used.
        """
        self.stand()
        self.control.guest = self
        if self.identity.has_log or self.settings.expect:
            await self.seat()
        if self.identity.folder is not None and (self.identity.folder / COPIES_FILE).exists():
            await self.leaderless()
        self.on_view(self.control.view())

    async def seat(self) -> "ConsensusMember":
        """The part that this node takes, made ready when it is first wanted.

        Raises:
            ConfigError: The log cannot be used.
        """
        if self._seat is not None:
            return self._seat
        if self._waking is None:
            self._waking = self._loop.create_task(self._wake())
        return await asyncio.shield(self._waking)

    async def leaderless(self) -> "LeaderlessPart":
        """The part that this node takes in what needs no leader, made ready when it is first wanted.

        Raises:
            ConfigError: What it kept on its disk cannot be used.
        """
        return await asyncio.shield(self._wake_leaderless())

    def answers(self) -> dict[str, Answer]:
        """What members and clients ask, by name."""

        def answer_to(name: str) -> Answer:
            async def answer(payload: Any) -> Any:
                return await (await self.seat()).answer(name, payload)

            return answer

        def leaderless_answer_to(name: str) -> Answer:
            async def answer(payload: Any) -> Any:
                return await (await self.leaderless()).answer(name, payload)

            return answer

        return {
            **{name: answer_to(name) for name in _REQUESTS},
            **{name: leaderless_answer_to(name) for name in _LEADERLESS_REQUESTS},
            "fdn.raft.aside": self._step_aside,
        }

    def _step_aside(self, aside: Any) -> None:
        """Hold the log again, or not any more, whatever the autopilot would like."""
        self.identity.aside = bool(aside)
        self.identity.keep()
        self.stand(*self._stood)

    async def leave(self) -> None:
        """This node is about to leave the cluster."""
        if self._seat is not None:
            await self._seat.leave()

    @property
    def awake(self) -> "ConsensusMember | None":
        """The seat, if it is ready."""
        return self._seat

    def keep(self, task: "asyncio.Task[None]") -> None:
        """Cancel this one in the end, if it still runs."""
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        """Let go of everything. Idempotent."""
        self._closed = True
        for task in self._tasks:
            task.cancel()
        if self._waking is not None:
            self._waking.cancel()
            await asyncio.gather(self._waking, return_exceptions=True)
        if self._seat is not None:
            await self._seat.close()
        if self._leaderless is not None:
            self._leaderless.cancel()
            await asyncio.gather(self._leaderless, return_exceptions=True)
            if (part := self._ready_leaderless()) is not None:
                await part.close()

    def report(self, kind: str, problem: str) -> None:
        """Log a problem of this node and publish it in `Standing.problems`. An empty `problem` clears that kind."""
        problem = problem[:_PROBLEM_CHARS_MAX]
        if problem == self._problems.get(kind, ""):
            return
        if problem:
            _log.error("%s", problem, extra={"problem": kind})
            self._problems[kind] = problem
        else:
            _log.info("the problem %r is resolved", kind, extra={"problem": kind})
            del self._problems[kind]
        self.stand(*self._stood)

    def stand(self, role: str = "", term: int = 0, voters: tuple[str, ...] = (), copies: bool = False) -> None:
        """Tell the cluster, if anything of it is new; see `Standing`."""
        settings, self._stood = self.settings, (role, term, voters, copies)
        self.control.stand(
            Standing(
                cluster_id=self.identity.cluster_id,
                role=role,
                term=term,
                voters=voters,
                founds=not settings.joins and not settings.expect and not settings.consensus.witness,
                expect=settings.expect,
                aside=self.identity.aside,
                storage="memory" if self.identity.folder is None else "disk",
                witness=settings.consensus.witness,
                copies=copies,
                problems=dict(self._problems),
            )
        )

    # -- the control plane tells

    def on_message(self, sender: str, protocol: str, body: msgspec.Raw | bytearray) -> bool:
        """See `fdn.runtime.control_plane.Guest`."""
        if protocol != EVENTUAL and protocol not in PROTOCOLS:
            return False
        if sender in self.foreign:
            return True
        if protocol == EVENTUAL:
            if (part := self._ready_leaderless()) is not None:
                part.eventual.on_message(sender, body)
            elif not self._closed:
                self._wake_leaderless()  # which compares all it has with others: this message is not missed
            return True
        if self._seat is not None:
            self._seat.on_message(sender, protocol, body)
        elif len(self._early) < _EARLY_MAX and not self._closed:
            self._early.append((sender, protocol, bytes(body)))
            if self._waking is None:
                self._waking = self._loop.create_task(self._wake())
        return True

    def on_lost(self, node: str, detail: str) -> None:
        """See `fdn.runtime.control_plane.Guest`."""
        if self._seat is not None:
            self._seat.on_lost(node, detail)

    def on_view(self, view: View) -> None:
        """See `fdn.runtime.control_plane.Guest`."""
        self.members = dict(view.members)
        for member in view.members.values():
            said = "" if member.standing is None else member.standing.cluster_id
            if said and said != self.identity.cluster_id and member.status in ("alive", "suspect"):
                self._on_cluster_id(member, said)
        if self._seat is not None:
            self._seat.on_view()
        if (part := self._ready_leaderless()) is not None:
            part.on_view(view)

    def decide(self, key: str, value: str, timeout_s: float, done: Callable[[int, str], None]) -> None:
        """See `fdn.runtime.control_plane.Guest`."""
        if self.identity.cluster_id:
            self.keep(self._loop.create_task(self._decide(key, value, timeout_s, done)))
        else:
            done(0, "")

    async def _decide(self, key: str, value: str, timeout_s: float, done: Callable[[int, str], None]) -> None:
        put = {"op": "put", "key": key, "value": value}
        try:
            decided = await (await self.seat()).answer("fdn.kv.txn", {"then": [put], "timeout_s": timeout_s})
        except Error as error:
            done(0, str(error))
        else:
            done(decided["revision"], "")

    def _on_cluster_id(self, member: Member, cluster_id: str) -> None:
        mine = self.identity.cluster_id
        if not mine:
            self.identity.belong(cluster_id, self.identity.has_log)
            self.stand()
        elif member.node not in self.foreign:
            self.foreign.add(member.node)
            _log.error(
                "node %s belongs to the cluster with id %s, this one to %s: two that have begun do not merge",
                member.name,
                cluster_id,
                mine,
            )

    def _ready_leaderless(self) -> "LeaderlessPart | None":
        waking = self._leaderless
        if waking is None or not waking.done() or waking.cancelled() or waking.exception() is not None:
            return None
        return waking.result()

    def _wake_leaderless(self) -> "asyncio.Task[LeaderlessPart]":
        if self._leaderless is None:
            self._leaderless = self._loop.create_task(self._make_leaderless())
        return self._leaderless

    async def _make_leaderless(self) -> "LeaderlessPart":
        module = await self._import("fdn.coordination.leaderless.part")
        part: LeaderlessPart = module.LeaderlessPart(
            self.control, self.settings.replicas, self.identity, self._loop, self._chance(), self._wall
        )
        try:
            await part.start()
        except BaseException:
            await part.close()
            raise
        part.on_view(self.control.view())
        return part

    async def _import(self, name: str) -> Any:
        """On another thread: the failure detector must go on meanwhile. One after the other: two threads that import
        the same packages wait for each other, and Python then hands out modules that are half made.
        """
        async with self._importing:
            return await self._loop.run_in_executor(None, importlib.import_module, name)

    async def _wake(self) -> "ConsensusMember":
        module = await self._import("fdn.coordination.member")
        seat: ConsensusMember = module.ConsensusMember(self, self._loop, self._chance(), self._boottime)
        await seat.start()
        self._seat = seat
        seat.on_view()
        early, self._early = self._early, []
        for sender, protocol, body in early:
            seat.on_message(sender, protocol, msgspec.Raw(body))
        return seat
