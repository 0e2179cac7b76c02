"""How nodes find one another, hold together and agree: `links`, `discovery`, `overlay`, `consensus` and more."""

import dataclasses
from typing import ClassVar, Final

from fdn.errors import ConfigError
from fdn.settings.checking import check_section
from fdn.settings.fields import within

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


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LinkSettings:
    """`links`: connections to peers, one per peer and channel."""

    KEY: ClassVar[str] = "links"

    # Seconds before the first redial of a lost connection; doubled with each failure, with jitter. Lower finds a
    # restarted peer sooner, and knocks more often on one that is down.
    redial_min_s: float = within(0.05, 0.001, 60.0)

    # Seconds that the redial pause never passes. Higher is kinder to a network with many dead peers; a peer that
    # comes back may then be seen that much later.
    redial_max_s: float = within(2.0, 0.01, 600.0)

    # Seconds from the connection to the peer's WELCOME. Higher tolerates a busier peer; lower moves on sooner from
    # an address where something answers that is not fdn.
    handshake_timeout_s: float = within(2.0, 0.05, 60.0)

    # Seconds that whoever connects to this node may take to say a HELLO that is believed; then it is disconnected.
    # Higher suits clients that connect long before they speak, and keeps those that never will for as long.
    introduction_timeout_s: float = within(10.0, 0.1, 3600.0)

    # Connections, per channel, that have not said such a HELLO yet. Past it the one that has waited for longest is
    # closed. Higher lets more come at once; each costs a descriptor.
    strangers_max: int = within(256, 1, 100_000)

    # Messages a second that one connection may bring unasked: on `data` and `events` those that make no sense or exceed
    # its credit; on the others, which have no credit, all. Past it the connection is closed. Higher bears longer
    # backlogs of busy peers, and lets hostile ones fill more memory first.
    flood_per_s: int = within(20_000, 100, 10_000_000)

    # Memory for what has come on `data` and `events` and was not read yet, because user code holds the loop or more
    # comes than it can read; a quarter of it again for the other channels. Past it those connections are closed that
    # hold most of it. `data.credit_bytes` of each peer should fit in, for as many as send much at once. Higher bears
    # longer stalls, and lets hostile peers fill more memory. Only on Linux, and not for ipc.
    unread_bytes_max: int = within(256 * _MIB, 1 * _MIB, 1024 * _GIB)

    # Seconds without traffic after which a `data` or `events` link closes. Higher saves the handshake of the next
    # use, and keeps the descriptors of idle peers for as long.
    idle_close_s: float = within(60.0, 0.1, 86400.0)

    # Links of `data` and `events` that may be open at once. Past it those that have been idle for a second are closed,
    # and opened again with their next message. Higher saves handshakes in clusters where everybody talks to everybody.
    open_max: int = within(512, 1, 100_000)

    # Connections that a listener admits, per channel. Each costs a descriptor and the memory of its queues; past it a
    # HELLO is refused as overloaded.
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


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DiscoverySettings:
    """`discovery`: looking for the other nodes of the cluster, for as long as this one runs."""

    KEY: ClassVar[str] = "discovery"

    # Where to look, all at once: addresses, and sources such as "dns://NAME:PORT"; `fdn discover --help` lists them.
    # Unlike with `join`, a node starts alone when nobody is there yet. Consensus begins once `expect` of them have met.
    sources: tuple[str, ...] = ()

    # A file with the topologies of libcluster, as they are: Elixir, JSON or TOML. Its sources count beside the others,
    # its polling interval in place of `interval_s`. `fdn migrate libcluster FILE` shows what becomes of each option.
    libcluster_topologies: str = ""

    # Seconds between two questions to a source that does not tell of changes by itself. Lower finds new nodes sooner,
    # and asks more of the name server.
    interval_s: float = within(5.0, 0.05, 86400.0)

    # So many answers in a row may lack an address before it is no longer looked for. Higher suits name servers that
    # answer with some of many records; a node that is connected stays so in any case.
    misses_max: int = within(3, 0, 1_000_000)

    # Addresses that one source may name. What is above it is left out, and logged.
    nodes_max: int = within(4096, 1, 1_000_000)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)

    @property
    def looks(self) -> bool:
        """Whether there is anywhere to look."""
        return bool(self.sources or self.libcluster_topologies)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class OverlaySettings:
    """`overlay`: to whom a node holds links, where `topology` is not "full-mesh"."""

    KEY: ClassVar[str] = "overlay"

    # HyParView: neighbours of a node. More of them survive more failures at once, and cost links and copies of what is
    # broadcast.
    active_max: int = within(5, 2, 64)

    # HyParView: members that a node remembers to take a lost neighbour's place. More of them survive larger failures.
    passive_max: int = within(30, 2, 1024)

    # HyParView: seconds after which a node tries to exchange a far neighbour for a nearer one, again and again; 0 for
    # never. For clusters over several sites: links become shorter, and cost a connection each time.
    optimise_interval_s: float = within(0.0, 0.0, 86400.0)

    # Client-server: members with this tag are servers; all others are their clients.
    server_tag: str = "server"

    # Client-server: servers that a client is with. With two the loss of one interrupts nothing, at the price of a link.
    homes: int = within(2, 1, 16)

    # Client-server: clients that a server lets in. Past it they go to the next one.
    clients_max: int = within(4096, 1, 1_000_000)

    # Static: pairs of names that are linked, as "n1:n2"; the same list on every node.
    links: tuple[str, ...] = ()

    # Seconds that a switch to another overlay may take before it is given up, and the old one stays. Higher suits
    # larger clusters.
    switch_timeout_s: float = within(20.0, 1.0, 600.0)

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
        """`links`, taken apart."""
        return tuple((one, other) for one, _, other in (link.partition(":") for link in self.links))


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RelaySettings:
    """`relay`: talking to a member over others, where the direct way is down or much slower."""

    KEY: ClassVar[str] = "relay"

    # Talk over others, and pass on for others. Off, a member that cannot be connected to directly cannot be called.
    enabled: bool = True

    # Neighbours that are asked for a path at a time, while a direct way is bad. More find better paths, and each costs
    # two small messages in an interval.
    candidates: int = within(3, 1, 64)

    # Nodes that a path may lead over. Higher finds ways through stranger networks, each node of which adds its delay.
    ttl: int = within(3, 1, 5)

    # Seconds between two measurements of the way to each member in use. Lower notices sooner, and costs two small
    # messages each time.
    interval_s: float = within(1.0, 0.05, 60.0)

    # A path must be so many times faster than a direct way that is up. Lower relays for smaller gains.
    factor: float = within(3.0, 1.0, 1000.0)

    # ... and faster by so many seconds. Lower relays on fast networks too, where it rarely pays.
    gain_s: float = within(0.02, 0.0001, 60.0)

    # Seconds for which another way must have been better before it is taken. Higher changes less often, and later.
    hold_s: float = within(2.0, 0.1, 600.0)

    # Messages of one origin that may wait here to be passed on to one node. Past it the origin's connection over us
    # ends, and its calls fail.
    queue_messages_max: int = within(1024, 1, 1_000_000)

    # The same in bytes.
    queue_bytes_max: int = within(4 * _MIB, 64 * _KIB, 1 * _GIB)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ConsensusSettings:
    """`consensus`: what the cluster agrees on. It begins, and costs something, when it is first used."""

    KEY: ClassVar[str] = "consensus"

    # So many members vote, if there are so many. Each holds a copy of the log, and a majority has every write on its
    # disk before it is answered; 3 survive the death of one, 5 of two at a time.
    voters_target: int = within(5, 1, 64)

    # Members that hold the log and do not vote, ready to take the place of a voter that died.
    learners_target: int = within(2, 0, 64)

    # Whether this node, if it is given a vote, holds no data: a witness. Beside 2, 4 or 6 voters with data it lets half
    # of them die at one moment, and costs little more than heartbeats. It is one of `voters_target`.
    witness: bool = False

    # Seconds for which a voter must be dead before a spare takes its place. Lower replaces it sooner, and for nothing
    # when it was only restarted.
    dead_after_s: float = within(5.0, 0.1, 86400.0)

    # Seconds for which a spare must have been in contact, and have held all, before it votes.
    stable_s: float = within(2.0, 0.0, 86400.0)

    # Seconds between two signs of life of the leader. Lower notices a silent one sooner, and costs messages.
    heartbeat_interval_s: float = within(0.08, 0.001, 60.0)

    # Seconds for which no leader was heard before another one is elected; a connection that closes tells sooner. Higher
    # rides out longer pauses of a busy machine.
    election_timeout_s: float = within(0.25, 0.01, 600.0)

    # Seconds after which the log names a lock, permit or queue item that this node has not released; 0 for never.
    hold_warn_s: float = within(60.0, 0.0, 86400.0)

    # Seconds for which this node may be silent before its session ends, and with it its ephemeral keys.
    session_ttl_s: float = within(15.0, 1.0, 3600.0)

    # Requests of this node that may be unanswered at once; past it, Overloaded.
    requests_max: int = within(65536, 1, 10_000_000)

    # Sessions that clients may have opened at this node, of the 65536 that the cluster takes; one client half as many.
    # Each lock that a client holds, or waits for, has one. Past it, Overloaded.
    client_sessions_max: int = within(8192, 2, 65536)

    # Bytes of keys and values up to which a node that holds no log keeps a copy of them, while there are reads with
    # `consistency="local"`. Without a copy those are answered by a node that holds the log; 0 keeps none.
    copy_bytes_max: int = within(64 * _MIB, 0, 1 * _GIB)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)
        if self.election_timeout_s < 2 * self.heartbeat_interval_s:
            raise ConfigError(
                f"consensus.election_timeout_s = {self.election_timeout_s:g} is less than twice "
                f"consensus.heartbeat_interval_s = {self.heartbeat_interval_s:g}",
                hint="one lost heartbeat must be no lost leader: raise consensus.election_timeout_s",
                key="consensus.election_timeout_s",
            )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaSettings:
    """`replicas`: what needs no leader, `node.quorum` and `node.eventual`. It costs something when it is first used."""

    KEY: ClassVar[str] = "replicas"

    # Seconds between two comparisons of this node's counters, sets and maps with those of another member. Lower finds
    # sooner what a lost message left out, and costs a small message each time.
    compare_interval_s: float = within(2.0, 0.05, 3600.0)

    # Seconds after which what was removed from sets and maps is forgotten. Who was away for longer brings it back.
    removed_s: float = within(7 * 86400.0, 60.0, 10 * 365 * 86400.0)

    # Keys, elements and counts in all counters, sets and maps together. Past it, Overloaded.
    parts_max: int = within(1_000_000, 1, 100_000_000)

    # Registers whose copy this node holds, deleted ones among them. Past it, it refuses further ones.
    registers_max: int = within(1_000_000, 1, 100_000_000)

    # Copies that this node keeps for replicas that cannot be reached. Past it, it stands in for nobody.
    hints_max: int = within(100_000, 0, 100_000_000)

    # Bytes of one value, with its key.
    value_bytes_max: int = within(32 * _KIB, 64, 60 * _KIB)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RegistrySettings:
    """`registry`: what this node says of its services, and how it looks after them."""

    KEY: ClassVar[str] = "registry"

    # Seconds between two measurements of how busy its services are; 0 tells nobody. Lower lets callers that go by load
    # know sooner, and tells all members up to as often.
    load_interval_s: float = within(2.0, 0.0, 3600.0)

    # Seconds between two changes of what it says of health and load, on average: the first few are told at once. Higher
    # tells more of them together, and later.
    change_interval_s: float = within(0.1, 0.0, 60.0)

    # Services that may be registered here that are no fdn services.
    external_max: int = within(1024, 0, 100_000)

    # Scripts of health checks that run at once; further ones wait.
    scripts_max: int = within(4, 1, 1024)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)
