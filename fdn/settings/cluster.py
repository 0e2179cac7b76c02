"""The cluster sections of the settings: `links`, `discovery`, `overlay`, `consensus` and others.

The comment above each field is its documentation for users.
"""

import os
from dataclasses import dataclass
from typing import ClassVar, Final

from fdn.errors import ConfigError
from fdn.settings.fields import Seconds, duration, within
from fdn.settings.section import Section
from fdn.settings.validation import check_section

__all__ = (
    "ConsensusSettings",
    "DiscoverySettings",
    "LinkSettings",
    "OverlaySettings",
    "RegistrySettings",
    "RelaySettings",
    "ReplicaSettings",
)

_KIB: Final = 1024
_MIB: Final = 1024 * _KIB
_GIB: Final = 1024 * _MIB


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class LinkSettings(Section):
    """`links`: connections to peers, one per peer and channel."""

    KEY: ClassVar[str] = "links"

    # Seconds before the first redial of a lost connection; doubled with each failure, with jitter. Lower finds a
    # restarted peer sooner, and sends more attempts to a peer that is down.
    redial_min_s: Seconds = duration(0.05, 0.001, 60.0)

    # Longest pause between redials, in seconds. Higher sends fewer attempts to dead peers, and finds a restarted peer
    # later.
    redial_max_s: Seconds = duration(2.0, 0.01, 600.0)

    # Seconds to wait for the peer's WELCOME after connecting. Higher tolerates a busier peer; lower gives up sooner on
    # a server that is not fdn. A far peer gets at least 12 round trips.
    handshake_timeout_s: Seconds = duration(2.0, 0.05, 60.0)

    # Seconds that a new connection has to send a valid HELLO before the node closes it. Higher suits clients that
    # connect early, and keeps silent connections open longer.
    introduction_timeout_s: Seconds = duration(10.0, 0.1, 3600.0)

    # Connections per channel that have not sent a valid HELLO yet. At the limit the node closes the oldest one. Each
    # costs a file descriptor.
    strangers_max: int = within(256, 1, 100_000)

    # Unsolicited messages per second at which the node closes a connection. On `data` and `events`, only invalid
    # messages and messages beyond the credit count. On the other channels, all messages count. Higher tolerates longer
    # backlogs, and lets a hostile peer use more memory.
    flood_per_s: int = within(20_000, 100, 10_000_000)

    # Bytes of received, unread data on `data` and `events`; the other channels get an additional quarter. At the limit
    # the node closes the connections with the most unread data. Allow `data.credit_bytes` for each busy peer. Higher
    # tolerates a longer block of the event loop, and lets hostile peers use more memory. Applies only on Linux, and not
    # to ipc.
    unread_bytes_max: int = within(256 * _MIB, 1 * _MIB, 1024 * _GIB)

    # Seconds without traffic after which a `data` or `events` link closes. Higher saves the handshake of the next
    # use, and keeps the descriptors of idle peers for as long.
    idle_close_s: Seconds = duration(60.0, 0.1, 86400.0)

    # Open `data` and `events` links. Above the limit, links that were idle for 1 s close until their next message.
    # Higher saves handshakes when all members talk to each other.
    open_max: int = within(512, 1, 100_000)

    # Sessions that one plane holds. Each costs a file descriptor and the memory of its queues. At the limit the node
    # closes the least recently used session of the peer that has the most.
    sessions_max: int = within(4096, 1, 1_000_000)

    # Messages that wait for a link which is not open yet. Higher carries a burst over a slow handshake; past it the
    # sender waits or is refused.
    pending_messages_max: int = within(4096, 1, 1_000_000)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)
        if self.redial_min_s > self.redial_max_s:
            raise ConfigError(
                f"links.redial_min_s = {self.redial_min_s:g} is above links.redial_max_s = {self.redial_max_s:g}",
                hint="raise links.redial_max_s, or lower links.redial_min_s",
                key="links.redial_min_s",
            )


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class DiscoverySettings(Section):
    """`discovery`: how this node finds the other nodes of the cluster, for as long as it runs."""

    KEY: ClassVar[str] = "discovery"

    # Addresses and discovery sources, such as "dns://NAME:PORT", queried concurrently; `fdn discover --help` lists the
    # kinds. Unlike with `join`, a node that finds no peer starts alone. Consensus starts once `expect` nodes have met.
    sources: tuple[str, ...] = ()

    # A file of libcluster topologies in Elixir, JSON or TOML. Its sources are added to `sources`, and its polling
    # interval replaces `interval_s`. `fdn migrate libcluster FILE` shows how each option is converted.
    libcluster_topologies: str = ""

    # Polling interval in seconds, for sources that do not push changes. Lower finds new nodes sooner, and adds load to
    # the name server.
    interval_s: Seconds = duration(5.0, 0.05, 86400.0)

    # Consecutive answers that may omit an address before the node stops dialling it. Higher suits name servers that
    # return a subset of their records. Connected nodes stay connected.
    misses_max: int = within(3, 0, 1_000_000)

    # Addresses accepted from one source. The node ignores further addresses and logs that.
    nodes_max: int = within(4096, 1, 1_000_000)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)

    @property
    def looks(self) -> bool:
        """Whether any discovery source is configured."""
        return bool(self.sources or self.libcluster_topologies)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class OverlaySettings(Section):
    """`overlay`: the links between members when `topology` is not "full-mesh"."""

    KEY: ClassVar[str] = "overlay"

    # With `topology` unset or "auto": the largest cluster that stays a full mesh. Each link costs a handshake and
    # heartbeats. A cluster that has changed to HyParView keeps it when it shrinks.
    mesh_members_max: int = within(32, 2, 100_000)

    # HyParView: size of the active view, a node's neighbours. Higher survives more simultaneous failures, and costs
    # links and duplicate broadcasts.
    active_max: int = within(5, 2, 64)

    # HyParView: size of the passive view, from which a node replaces lost neighbours. Higher survives larger failures.
    passive_max: int = within(30, 2, 1024)

    # HyParView: seconds between attempts to replace a distant neighbour with a nearer one; 0 disables them. Use it in
    # multi-site clusters. Each attempt costs a connection.
    optimise_interval_s: Seconds = duration(0.0, 0.0, 86400.0)

    # Client-server: members with this tag are servers; all others are their clients.
    server_tag: str = "server"

    # Client-server: number of servers that each client links to. With 2, the loss of one server causes no interruption.
    homes: int = within(2, 1, 16)

    # Client-server: number of clients that a server accepts. Further clients try the next server.
    clients_max: int = within(4096, 1, 1_000_000)

    # Static: pairs of names that are linked, as "n1:n2"; the same list on every node.
    links: tuple[str, ...] = ()

    # Seconds after which an unfinished topology switch is rolled back. Higher suits larger clusters.
    switch_timeout_s: Seconds = duration(20.0, 1.0, 600.0)

    # Whether the cluster changes its overlay by itself when the advisor recommends another (`fdn topology plan`).
    automatic: bool = False

    def __post_init__(self) -> None:
        check_section(self, self.KEY)
        if not self.server_tag:
            raise ConfigError(
                "overlay.server_tag is empty", hint="name the tag that servers carry", key="overlay.server_tag"
            )

    @property
    def pairs(self) -> tuple[tuple[str, str], ...]:
        """The `links` setting as pairs of node names."""
        return tuple((one, other) for one, _, other in (link.partition(":") for link in self.links))


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class RelaySettings(Section):
    """`relay`: routing through other members when the direct route is down or much slower."""

    KEY: ClassVar[str] = "relay"

    # Whether the node uses relays and acts as one. If false, it can call only the members that it reaches directly.
    enabled: bool = True

    # Neighbours asked for a route at a time while the direct route is bad. Higher finds better routes; each neighbour
    # costs two small messages per interval.
    candidates: int = within(3, 1, 64)

    # Largest number of relays in one route. Higher finds routes in sparser networks; each relay adds latency.
    ttl: int = within(3, 1, 5)

    # Seconds between probes of the route to each member in use. Lower detects changes sooner; each probe costs two
    # small messages.
    interval_s: Seconds = duration(1.0, 0.05, 60.0)

    # Factor by which a relayed route must be faster than a working direct route. Lower relays for smaller gains.
    factor: float = within(3.0, 1.0, 1000.0)

    # Seconds that a relayed route must save over a working direct route, in addition to `factor`. Lower also relays on
    # fast networks, where it rarely helps.
    gain_s: Seconds = duration(0.02, 0.0001, 60.0)

    # Seconds that another route must stay better before the node switches to it. Higher switches later and less often.
    hold_s: Seconds = duration(2.0, 0.1, 600.0)

    # Messages that this relay queues per origin and destination. At the limit the relayed connection closes, and its
    # calls fail.
    queue_messages_max: int = within(1024, 1, 1_000_000)

    # Bytes that this relay queues per origin and destination.
    queue_bytes_max: int = within(4 * _MIB, 64 * _KIB, 1 * _GIB)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class ConsensusSettings(Section):
    """`consensus`: the Raft group. It starts on first use, and costs nothing before."""

    KEY: ClassVar[str] = "consensus"

    # Target number of voters. Each voter stores the log, and a write is acknowledged once a majority has it on disk. 3
    # voters tolerate one failure; 5 tolerate two.
    voters_target: int = within(5, 1, 64)

    # Target number of learners. A learner stores the log without voting, and can replace a dead voter.
    learners_target: int = within(2, 0, 64)

    # Whether this node is a witness, which stores no data when it votes. With a witness, 2, 4 or 6 data voters tolerate
    # the simultaneous loss of half of them. A witness costs little more than heartbeats, and counts towards
    # `voters_target`. To become a full voter, a witness must rejoin with an empty `data_dir`.
    witness: bool = False

    # Seconds that `expect` nodes wait for silent addresses from discovery before they bootstrap without them. A
    # partition at the first start that lasts longer can give two groups, unless `expect` is above half of all nodes.
    founding_wait_s: Seconds = duration(30.0, 0.0, 86400.0)

    # Seconds that a voter must be dead before a learner replaces it. Lower also replaces voters that are only
    # restarting.
    dead_after_s: Seconds = duration(5.0, 0.1, 86400.0)

    # Seconds that a learner must be reachable and up to date before it becomes a voter. The first three voters do
    # not wait.
    stable_s: Seconds = duration(2.0, 0.0, 86400.0)

    # Seconds between the leader's heartbeats. Lower detects a silent leader sooner, and costs messages. A group that is
    # idle for four election timeouts quiesces, and sends far fewer.
    heartbeat_interval_s: Seconds = duration(0.08, 0.001, 60.0)

    # Seconds without a message from the leader before an election starts. A closed connection starts one sooner. Higher
    # tolerates longer pauses of a busy machine. The timeout in force is at least four round trips to any voter.
    election_timeout_s: Seconds = duration(0.25, 0.01, 600.0)

    # Seconds between appends to a follower outside the majority, during sustained writes. Higher saves processor time,
    # and lets that follower's log and watches lag by as much. 0 sends every entry to all followers at once.
    defer_s: Seconds = duration(0.005, 0.0, 0.05)

    # Seconds for which the control plane may block while a lone write syncs, which saves a wake-up of its loop. It does
    # not block for a disk that is slower than this. 0 never blocks.
    disk_wait_s: Seconds = duration(0.001, 0.0, 0.01)

    # Seconds after which the log names a lock, permit or queue item that this node has not released; 0 for never.
    hold_warn_s: Seconds = duration(60.0, 0.0, 86400.0)

    # Seconds for which this node may be silent before its session ends, and with it its ephemeral keys.
    session_ttl_s: Seconds = duration(15.0, 1.0, 3600.0)

    # Consensus requests that this node may have in flight. Further requests raise Overloaded.
    requests_max: int = within(65536, 1, 10_000_000)

    # Client sessions at this node, out of 65536 per cluster; one client may open half of this limit. Each held or
    # awaited lock uses one session. Further sessions raise Overloaded.
    client_sessions_max: int = within(8192, 2, 65536)

    # Bytes of keys and values that a node without the log caches for `consistency="local"` reads. Without the cache, a
    # voter or learner answers these reads. 0 disables the cache.
    copy_bytes_max: int = within(64 * _MIB, 0, 1 * _GIB)

    # Entries after which a snapshot replaces the log. A tenth of this number stays, for lagging followers and watches.
    # Lower saves memory and disk, and writes more snapshots.
    log_entries: int = within(100_000, 100, 10_000_000)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)
        if self.election_timeout_s < 2 * self.heartbeat_interval_s:
            raise ConfigError(
                f"consensus.election_timeout_s = {self.election_timeout_s:g} is less than twice "
                f"consensus.heartbeat_interval_s = {self.heartbeat_interval_s:g}",
                hint="one lost heartbeat must not start an election: raise consensus.election_timeout_s",
                key="consensus.election_timeout_s",
            )


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class ReplicaSettings(Section):
    """`replicas`: quorum registers (`node.quorum`) and CRDTs (`node.eventual`). They start on first use."""

    KEY: ClassVar[str] = "replicas"

    # Seconds between anti-entropy rounds, which compare this node's CRDTs with another member's. Lower repairs lost
    # updates sooner; each round costs a small message.
    compare_interval_s: Seconds = duration(2.0, 0.05, 3600.0)

    # Seconds that CRDT sets and maps keep tombstones. They stay for longer while a replica is absent, if space allows.
    removed_s: Seconds = duration(7 * 86400.0, 60.0, 10 * 365 * 86400.0)

    # Total keys, elements and counts in all CRDTs, with tombstones. Further ones raise Overloaded.
    parts_max: int = within(1_000_000, 1, 100_000_000)

    # Quorum registers that this node stores, including deleted ones. The node refuses further registers.
    registers_max: int = within(1_000_000, 1, 100_000_000)

    # Hinted handoff: writes that this node keeps for unreachable replicas. The node refuses further hints.
    hints_max: int = within(100_000, 0, 100_000_000)

    # Bytes of one value, with its key.
    value_bytes_max: int = within(32 * _KIB, 64, 60 * _KIB)

    # Bytes of keys and values in this node's CRDTs, and likewise in its registers with their hints. A write that needs
    # more raises Overloaded. 0 means half of the machine's memory, and at least 1 GiB.
    bytes_max: int = within(0, 0, 1024 * _GIB)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)

    def effective_bytes_max(self) -> int:
        """Return `bytes_max`, or the limit that its 0 stands for on this machine."""
        return self.bytes_max or max(_GIB, os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class RegistrySettings(Section):
    """`registry`: announcements and health checks of this node's services."""

    KEY: ClassVar[str] = "registry"

    # Seconds between load measurements of this node's services; 0 reports no load. Lower gives load balancing fresher
    # figures, and costs more gossip.
    load_interval_s: Seconds = duration(2.0, 0.0, 3600.0)

    # Average seconds between announcements of health and load; the first few changes go out immediately. Higher batches
    # more changes, and delays them.
    change_interval_s: Seconds = duration(0.1, 0.0, 60.0)

    # External (non-fdn) services that may be registered at this node.
    external_max: int = within(1024, 0, 100_000)

    # Scripts of health checks that run at once; further ones wait.
    scripts_max: int = within(4, 1, 1024)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)
