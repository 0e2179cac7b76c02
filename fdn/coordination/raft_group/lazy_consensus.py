"""The side of consensus that runs on every node: it gossips the node's Raft status, and adopts the cluster id.

It belongs to the kernel. The rest of consensus is the part `fdn.coordination.part`, which a node imports only when it
first uses consensus.

Other nodes read the Raft status as `Member.raft_status`. A *rival* is a node of another Raft group.
An upgrade is *confirmed* once no older version needs to read the stores.

Every node adopts the cluster id and the confirmed version from the others' gossip. A status that differs only by those
values is an *echo*. In a huge cluster, a node holds its echo back while a log replica gossips the same values: n echoes
would cost each of n members n updates. If the replicas die, the echoes go out, and prevent a second bootstrap.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn import __version__
from fdn.coordination.founding.bootstrap_driver import BootstrapDriver
from fdn.errors import Conflict, Error
from fdn.runtime.control.control_plane import ControlPlane
from fdn.runtime.control.control_requests import SystemRequestHandler
from fdn.runtime.membership.identity import NodeIdentity
from fdn.runtime.membership.version_gate import adopted_version, obstacle_to_confirming, oldest_running
from fdn.runtime.membership.view import Member, Standing, View
from fdn.scopes.background import TaskSet, cancel, start_task
from fdn.settings import Settings
from fdn.topologies.cluster_sizes import HUGE_MEMBERS

if TYPE_CHECKING:
    from fdn.coordination.raft_group.member import ConsensusMember

__all__ = ("ACKNOWLEDGED", "RAFT", "LazyConsensus")

_log = logging.getLogger(__name__)
_PROBLEM_CHARS_MAX: Final = 600  # problems travel in the gossiped record
_ADOPTED: Final = ("cluster_id", "first_voters", "confirmed", "restored_at")  # the fields of an echo
_STARVED_GRACE_S_MIN: Final = 5.0
_STARVED_GRACE_PER_MEMBER_S: Final = 0.03
RAFT: Final = "fdn.raft"
ACKNOWLEDGED: Final = "fdn.acknowledged"  # the protocol of `fdn.coordination.raft_group.rollback_guard`


class LazyConsensus:
    """This node's Raft status, and its access to the lazily loaded consensus part. It is a control plane layer.

    Args:
        load: Loads a part by name.

    Attributes:
        started_member: This node's consensus member, once the part has started.
        bootstrap: Decides whether this node bootstraps the group.
        members: The cluster, by node id.
        first_voters: The voters of a new group. They are gossiped with its id, so that they can elect a leader without
            the bootstrapper.
        has_default_folder: Whether fdn has chosen the `data_dir`.
        is_retiring: Whether this node is handing its votes and replicas over.
        foreign: Members that belong to a cluster with another id.
        restrict: Returns a member's access check, or None for an unrestricted member. Without it, all members are
            unrestricted.
    """

    def __init__(
        self,
        control: ControlPlane,
        settings: Settings,
        identity: NodeIdentity,
        loop: asyncio.AbstractEventLoop,
        load: Callable[[str], Awaitable[object]],
    ) -> None:
        self.control = control
        self.settings = settings
        self.identity = identity
        self.members: Mapping[str, Member] = {}
        self.first_voters: tuple[str, ...] = ()
        self.is_retiring = False
        self.foreign: set[str] = set()
        self.restrict: Callable[[str], Callable[[str, str], Error | None] | None] | None = None
        self.bootstrap = BootstrapDriver(
            settings,
            identity,
            loop,
            lambda: self.set_raft_status(*self._last_status),
            self.report,
            control.seeds,
        )
        self._loop = loop
        self._load = load
        self._has_app = False
        self.has_default_folder = False
        self._problems: dict[str, str] = {}
        # The last arguments of `set_raft_status`, so that any other change can gossip the status again.
        self._last_status: tuple[str, int, tuple[str, ...], bool] = ("", 0, (), False)
        self._gossiped: Standing | None = None
        self._holds_echo_back = False
        self.started_member: ConsensusMember | None = None
        self._tasks = TaskSet()

    @property
    def starved_grace_s(self) -> float:
        """The extra time on Raft's timeouts on a machine that is short of CPU, where an election only adds to the load.

        It grows with the cluster, because a voter may read a request of each member between two of Raft's messages.
        """
        return max(_STARVED_GRACE_S_MIN, _STARVED_GRACE_PER_MEMBER_S * len(self.members))

    def note_purpose(self, *, has_app: bool, has_default_folder: bool) -> None:
        """Record, before `start`, whether the node runs an app, and whether fdn has chosen its `data_dir`."""
        # The gossiped `has_app` is set only for a node without a data directory.
        self._has_app = has_app and not self.settings.data_dir
        self.has_default_folder = has_default_folder

    def start(self) -> None:
        """Gossip this node's Raft status, and follow the views of the control plane."""
        self.control.links.watch_rivals(self.bootstrap.on_rival)
        self.control.links.watch_versions(self.bootstrap.on_wrong_version)
        self.bootstrap.start(self.control.view().members)
        self.set_raft_status()
        # From here on, the control plane calls `on_message`, `on_lost` and `on_view`.
        self.control.layers.append(self)
        self.control.decider = self.decide
        self.on_view(self.control.view())

    async def member(self) -> "ConsensusMember":
        """Return this node's consensus member. The first call loads the part.

        Raises:
            ConfigError: The log cannot be used.
        """
        if self.started_member is None:
            await self._load("consensus")
        assert self.started_member is not None
        return self.started_member

    async def request_store(self, request: str, payload: Any) -> Any:
        """Execute a request to the key-value store with this node's own permissions, and return the reply."""
        return await (await self.member()).handle_request(request, payload)

    def request_handlers(self) -> dict[str, SystemRequestHandler]:
        """Return the handlers of the system requests that do not load the part."""
        return {"fdn.raft.aside": self._set_excluded, "fdn.upgrade.confirm": self._confirm_upgrade}

    def _set_excluded(self, aside: Any) -> None:
        """Exclude this node from the log replicas, or admit it again. This overrides the autopilot's choice."""
        if self.settings.stateless and not aside:
            raise Conflict(f"node {self.identity.name} is stateless", hint="restart it without that setting first")
        self.identity.aside = bool(aside)
        self.identity.save()
        self.set_raft_status(*self._last_status)

    def _confirm_upgrade(self, payload: Any) -> str:
        force = isinstance(payload, dict) and payload.get("force") is True
        if not self.identity.is_confirmed and (obstacle := obstacle_to_confirming(self.members.values(), force=force)):
            raise Conflict(
                f"the upgrade cannot be confirmed: {obstacle}",
                hint="start and upgrade every member; pass --force if a dead member will not return",
            )
        self.confirm(__version__)
        if not self.identity.is_confirmed:
            raise Error("the confirmation cannot be stored", hint="free or repair the disk of this node")
        return __version__

    def confirm(self, version: str) -> None:
        """Store and gossip the oldest version that must be able to read the stores."""
        if version != self.identity.confirmed:
            with contextlib.suppress(OSError):  # the former formats stay in use, and the next view tries again
                self.identity.confirm(version)
                self.set_raft_status(*self._last_status)

    def note_restore(self, at: int) -> None:
        """Store and gossip that this cluster holds another cluster's backup, for the advice when two groups meet."""
        if at > self.identity.restored_at:
            self.identity.restored_at = at
            with contextlib.suppress(OSError):  # after a restart, the node learns it again from the members' gossip
                self.identity.save()
            self.set_raft_status(*self._last_status)

    def retire(self, is_retiring: bool) -> None:
        """Announce that this node accepts no votes and replicas, or that it accepts them again."""
        self.is_retiring = is_retiring
        self.set_raft_status(*self._last_status)

    def keep(self, task: "asyncio.Task[None]") -> None:
        """Track a task, so that `close` cancels it."""
        self._tasks.keep(task)

    def close(self) -> None:
        """Cancel the tasks that wait for consensus. Idempotent."""
        self.bootstrap.close()
        cancel(*self._tasks)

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
        self.set_raft_status(*self._last_status)

    def set_raft_status(
        self, role: str = "", term: int = 0, voters: tuple[str, ...] = (), has_read_replica: bool = False
    ) -> None:
        """Gossip this node's Raft status, if it has changed. `Standing` describes the fields."""
        settings, self._last_status = self.settings, (role, term, voters, has_read_replica)
        status = Standing(
            cluster_id=self.identity.cluster_id,
            role=role,
            term=term,
            voters=voters,
            founds=self.bootstrap.may_bootstrap,
            expect=settings.expect,
            aside=self.identity.aside or self.is_retiring or settings.stateless,
            storage="memory" if self.identity.folder is None else "disk",
            witness=settings.consensus.witness,
            copies=has_read_replica,
            problems=dict(self._problems),
            retiring=self.is_retiring,
            confirmed=self.identity.confirmed,
            stateless=settings.stateless,
            backs="" if self.identity.cluster_id else self.identity.backs,
            first_voters=self.first_voters,
            restored_at=self.identity.restored_at,
            has_app=self._has_app,
            visits=not (self._has_app or settings.data_dir or settings.stateless or settings.consensus.witness),
            folder="temporary" if self.identity.is_temporary else "default" if self.has_default_folder else "",
        )
        self._holds_echo_back = len(self.members) > HUGE_MEMBERS and self._is_needless_echo(status)
        if not self._holds_echo_back:
            self._gossiped = status
        self.control.set_raft_status(status, gossips=not self._holds_echo_back)
        self.control.links.accept_notes(self.identity.may_note())

    def _is_needless_echo(self, status: Standing) -> bool:
        """Return whether a status adds only adopted values to the gossiped one, and a live log replica gossips them."""
        if self._gossiped is None or self._gossiped.cluster_id or self.identity.node in status.first_voters:
            return False
        adopted = {name: getattr(status, name) for name in _ADOPTED}
        return status == msgspec.structs.replace(self._gossiped, **adopted) and any(
            it.raft_status.role
            and it.raft_status.cluster_id == status.cluster_id
            and status.confirmed in ("", it.raft_status.confirmed)
            for it in self.members.values()
            if it.raft_status is not None and it.status == "alive" and not it.me
        )

    # -- control plane callbacks

    def on_message(self, sender: str, protocol: str, body: msgspec.Raw | bytearray) -> bool:
        """Consume the messages of members with another cluster id, so that no part gets them."""
        return sender in self.foreign

    def on_lost(self, node: str, detail: str) -> None:
        """Do nothing: a lost connection does not change this node's Raft status."""

    def on_view(self, view: View) -> None:
        """Adopt the cluster id that members gossip, and note the members that gossip another one."""
        self.members = view.members
        if self._holds_echo_back:
            self.set_raft_status(*self._last_status)
        self.bootstrap.on_view(self.members)
        reporting = [
            it
            for it in view.members.values()
            if it.raft_status and (it.raft_status.cluster_id or it.raft_status.confirmed)
        ]
        for member in reporting:
            cluster_id = "" if member.raft_status is None else member.raft_status.cluster_id
            if cluster_id and cluster_id != self.identity.cluster_id and member.status in ("alive", "suspect"):
                self._on_cluster_id(member, cluster_id)
            if (
                member.raft_status is not None
                and member.raft_status.restored_at
                and cluster_id == self.identity.cluster_id
            ):
                self.note_restore(member.raft_status.restored_at)
        # The first voters are gossiped so that they can elect a leader without the bootstrapper.
        if self.first_voters and any(
            it.raft_status and it.raft_status.role == "leader" for it in view.members.values()
        ):
            # A leader exists, so they are not needed any more.
            self.first_voters = ()
            self.set_raft_status(*self._last_status)
        if not self.identity.is_confirmed:
            members = view.members.values()
            self.confirm(adopted_version(self.identity.confirmed, map(self._reported_version, reporting), members))
            if not self.identity.confirmed:
                self.identity.oldest_running = oldest_running(members)
                self.control.links.accept_notes(self.identity.may_note())

    def _reported_version(self, member: Member) -> str:
        """Return the confirmed version that a member gossips, or "" if that member's gossip does not count."""
        if member.raft_status is None or member.node in self.foreign or member.status not in ("alive", "suspect"):
            return ""
        check_permission = self.restrict(member.node) if self.restrict else None
        # A check returns an error, or None if the action is allowed.
        is_trusted = check_permission is None or check_permission("admin", "upgrade.confirm") is None
        return member.raft_status.confirmed if is_trusted else ""

    def decide(self, key: str, value: str, timeout_s: float, done: Callable[[int, str], None]) -> None:
        """Have a majority agree on a value; see `fdn.runtime.control.control_interface.TopologyDecider`."""
        if self.identity.cluster_id:
            self.keep(start_task(self._decide(key, value, timeout_s, done), self._loop))
        else:
            # Revision 0 without a reason means that the cluster has no consensus.
            done(0, "")

    async def _decide(self, key: str, value: str, timeout_s: float, done: Callable[[int, str], None]) -> None:
        put = {"op": "put", "key": key, "value": value}
        try:
            decided = await (await self.member()).handle_request("fdn.kv.txn", {"then": [put], "timeout_s": timeout_s})
        except Error as error:
            done(0, str(error))
        else:
            done(decided["revision"], "")

    def _on_cluster_id(self, member: Member, cluster_id: str) -> None:
        """Adopt a member's cluster id if this node has none. Otherwise record the member as a rival."""
        mine = self.identity.cluster_id
        if not mine:
            self.first_voters = member.raft_status.first_voters if member.raft_status else ()
            try:
                self.identity.set_cluster(cluster_id, self.identity.has_log)
            except OSError as error:
                self.identity.cluster_id = cluster_id
                why = f"data_dir cannot be written: {error}; free or repair the disk, then restart the node"
                self.report("storage", why)
            self.set_raft_status(*self._last_status)
        else:
            self.foreign.add(member.node)
            self.bootstrap.on_rival(
                member.name, cluster_id, member.raft_status.restored_at if member.raft_status else 0
            )
