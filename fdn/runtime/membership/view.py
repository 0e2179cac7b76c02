"""The cluster view: one node's knowledge of all members, as immutable snapshots that are swapped by reference.

The control plane builds the views. The data plane, user code and the command line read them without a lock.
"""

import enum
import itertools
import operator
import sys
import types
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec

__all__ = (
    "EMPTY_VIEW",
    "Member",
    "NodeRecord",
    "NodeState",
    "Standing",
    "View",
)

_LIVING: Final = ("alive", "suspect")


class NodeState(enum.StrEnum):
    """The state that a node reports about itself.

    Attributes:
        SERVING: The node accepts work.
        STALLED: The event loop has been blocked for `data.stall_warn_s`. Callers avoid the node.
        WEDGED: The event loop has been blocked for `data.stall_max_s`. The node counts as unreachable.
        DRAINING: The node is about to leave, and accepts no new work.
    """

    SERVING = "serving"
    STALLED = "stalled"
    WEDGED = "wedged"
    DRAINING = "draining"


class Standing(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node's role in consensus, as the node reports it.

    Attributes:
        cluster_id: The id created when consensus was bootstrapped; empty while unknown.
        role: `leader`, `voter`, `witness` or `learner`; empty if it holds no log.
        term: The Raft term in which the node leads.
        voters: The node ids of the voters. Only the leader reports them.
        founds: Whether the node may bootstrap consensus alone, because it joins no other node.
        expect: The number of nodes that bootstrapping waits for.
        storage: `disk` or `memory`. A node with memory storage restarts as a new member.
        aside: Whether the node is configured to hold no log.
        witness: Whether the node votes without storing data.
        copies: Whether the node follows commits to keep a local replica of the keys.
        confirmed: The oldest version that must be able to read the node's stores; empty while unknown.
        backs: The candidacy that the node votes for, while nodes with `expect` choose their bootstrapper.
        first_voters: The node ids with which the group was bootstrapped, until it has a leader.
        restored_at: When another cluster's backup was restored into the cluster, in seconds since 1970; 0 if never.
        retiring: Whether the node hands its votes and replicas over, or has done so.
        stateless: Whether the node takes no vote and no replica, because of its setting `stateless`.
        has_app: Whether a node without `data_dir` runs an app.
        visits: Whether the node is a visitor: a script or notebook, without an app and without `data_dir`.
        folder: `default` or `temporary`, if the node has such a data directory; otherwise empty.
        problems: Faults that need an operator's attention, by kind. Each text states the cause and the remedy.
    """

    cluster_id: str = ""
    role: str = ""
    term: int = 0
    voters: tuple[str, ...] = ()
    founds: bool = False
    expect: int = 0
    storage: str = "disk"
    aside: bool = False
    witness: bool = False
    copies: bool = False
    problems: dict[str, str] = {}
    retiring: bool = False
    backs: str = ""
    confirmed: str = ""
    stateless: bool = False
    first_voters: tuple[str, ...] = ()
    restored_at: int = 0
    has_app: bool = False
    visits: bool = False
    folder: str = ""


class NodeRecord(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The record that one node gossips about itself. It is versioned, and the newest version wins.

    Attributes:
        state: Whether the node is serving, stalled, wedged or draining.
        lag_ms: The lag of the node's user loop; 0 while the node is serving.
        offers: The node's encoded services and subscriptions. Only the messaging layer decodes them.
        standing: The node's Raft status; None while unknown.
        parts: The bytes that the node's parts gossip, by part name.
        pid: The process id of the node on its host.
        version: The node's version of fdn.
        adapts: Whether the node's `topology` is unset or "auto".
    """

    state: NodeState = NodeState.SERVING
    lag_ms: int = 0
    # The default is nil, as MessagePack.
    offers: msgspec.Raw = msgspec.Raw(b"\xc0")
    standing: Standing | None = None
    parts: dict[str, bytes] = {}
    pid: int | None = None
    version: str = ""
    adapts: bool = False


class Member(msgspec.Struct, frozen=True, gc=False):
    """A cluster member, as one node sees it.

    Attributes:
        node: The unique node id.
        name: The human-readable node name.
        status: `alive`, `suspect`, `dead` or `left`, by SWIM.
        incarnation: SWIM's incarnation: the boot generation and a counter.
        endpoints: Channel name to endpoint.
        tags: The member's own labels.
        state: The state that the member reports; `serving` until its record arrives.
        lag_ms: The lag of the member's event loop, in milliseconds.
        reachable: Whether the member is alive, not wedged, and connected. In a partial mesh, a link to any neighbour
            suffices. A node always reaches itself.
        reason: The evidence for `status`.
        rtt_us: Smoothed probe round trip in microseconds, or None.
        me: Whether this is the node that answers.
        neighbour: Whether this node has direct links to the member.
        via: The node ids of the relays on the route, in order; empty for a direct route.
        raft_status: The role in consensus that the member gossips; None while unknown. Its key in JSON is `standing`.
        pid: Process id of the member on its host; None until its record has come.
        version: The member's version of fdn; empty until its record has come.
    """

    node: str
    name: str
    status: str
    incarnation: tuple[int, int]
    endpoints: Mapping[str, str]
    tags: Mapping[str, str]
    state: NodeState = NodeState.SERVING
    lag_ms: int = 0
    reachable: bool = False
    reason: str = ""
    rtt_us: float | None = None
    me: bool = False
    neighbour: bool = False
    via: tuple[str, ...] = ()
    raft_status: Standing | None = msgspec.field(default=None, name="standing")
    pid: int | None = None
    version: str = ""

    # The attributes that are shown when members are displayed as a table.
    _columns = ("name", "status", "state", "reachable", "rtt_us", "node_id", "reason")

    @property
    def generation(self) -> int:
        """The boot generation, which rises at each restart of the member."""
        return self.incarnation[0]

    @property
    def is_stateless(self) -> bool:
        """Whether the member has the setting `stateless`."""
        return self.raft_status is not None and self.raft_status.stateless

    @property
    def node_id(self) -> str:
        """The unique id of the node. Alias of `node`."""
        return self.node

    @property
    def node_name(self) -> str:
        """The name of the node. Alias of `name`."""
        return self.name


class View(msgspec.Struct, frozen=True):
    """A snapshot of all members and their offers. Dead and departed members stay while they are remembered.

    Attributes:
        members: The members by node id, including this node.
        offers: The encoded services and subscriptions of the members that are alive or suspect, by node id.
        few_links: Whether the overlay is partial, so that this node has links to only some members.
        broadcast_peers: The ids of the members with which this node exchanges broadcasts.
        parts: The bytes that parts gossip on live members, by node id and part name.
        direct_max: The largest number of nodes that a publisher or a new subscriber contacts directly.
        compared: A cached comparison: the members and offers of a former view, and the ids that have changed since. See
            `after`.
        dead_workers: The ids of the dead members that this node has known as stateless.
        dead_visitors: The ids of the dead members that this node has known as visitors without a vote.
    """

    members: Mapping[str, Member]
    offers: Mapping[str, bytes]
    few_links: bool = False
    broadcast_peers: frozenset[str] = frozenset()
    parts: Mapping[str, Mapping[str, bytes]] = {}
    direct_max: int = sys.maxsize
    compared: tuple[object, object, Sequence[str]] = (None, None, ())
    dead_workers: frozenset[str] = frozenset()
    dead_visitors: frozenset[str] = frozenset()

    @property
    def is_bootstrapped(self) -> bool:
        """Whether a live member, this node included, belongs to a cluster that has bootstrapped consensus."""
        return any(it.raft_status.cluster_id and it.status in _LIVING for it in self.members.values() if it.raft_status)

    @property
    def has_leader(self) -> bool:
        """Whether a living member leads consensus. Without one, this node may have missed any decision."""
        return any(
            it.raft_status.role == "leader" and it.status in _LIVING for it in self.members.values() if it.raft_status
        )

    def changed_since(self, former: "View") -> Sequence[str]:
        """Return the ids of the members whose `Member` or offers are other objects than in `former`.

        The new members are among them, and the forgotten members come last. The comparison runs in C.
        """
        members, offers, ids = self.compared
        return ids if members is former.members and offers is former.offers else self._compare(former)

    def after(self, former: "View") -> "View":
        """Return this view with a cached comparison to `former`, so that all readers share one `changed_since`."""
        return msgspec.structs.replace(self, compared=(former.members, former.offers, self._compare(former)))

    def _compare(self, former: "View") -> list[str]:
        changed = dict.fromkeys((*_replaced(self.members, former.members), *_replaced(self.offers, former.offers)))
        added = sum(node in self.members and node not in former.members for node in changed)
        # The sizes disagree only if members were forgotten, so the set difference is usually skipped.
        if len(former.members) + added != len(self.members):
            changed |= dict.fromkeys(sorted(former.members.keys() - self.members.keys()))
        return list(changed)

    def raft_statuses(self) -> list[Standing]:
        """Return the Raft status of each member that is alive or suspect, and has published one."""
        return [it.raft_status for it in self.members.values() if it.raft_status and it.status in _LIVING]

    def named(self, name: str) -> Member | None:
        """Return the member with this node id or else this name, or None. A live member wins over a dead one."""
        found = self.members.get(name)
        if found is not None:
            return found
        matches = [member for member in self.members.values() if member.name == name]
        # False sorts first, so `min` prefers a live member.
        return min(matches, key=lambda member: member.status not in ("alive", "suspect"), default=None)


EMPTY_VIEW = View(types.MappingProxyType({}), types.MappingProxyType({}))


def _replaced(new: Mapping[str, object], old: Mapping[str, object]) -> Iterator[str]:
    """Yield the keys of `new` whose value is another object than in `old`, or is missing there."""
    return itertools.compress(new, map(operator.is_not, new.values(), map(old.get, new)))
