"""Settings of SWIM, with their units, their trade-offs and the sources of their defaults."""

import msgspec

from fdn.topologies.cluster_sizes import LARGE_MEMBERS
from fdn.topologies.range_check import check_positive
from fdn.topologies.swim.messages import CLAIMS_MAX

__all__ = ("SwimSettings",)


class SwimSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The timers and limits of failure detection and gossip. All nodes of a cluster should agree.

    The defaults are `lan()`. They follow memberlist's DefaultLANConfig unless stated otherwise.

    Attributes:
        probe_interval_s: One member is probed each interval (SWIM's protocol period). Raising it costs detection time
            and saves messages: the load is about 2 messages per member and interval, whatever the cluster's size.
        ack_timeout_s: Time to wait for a direct Ack before helpers are asked. Raising it saves PingReqs on slow
            networks, and leaves the helpers less of the interval. Keep it above the 99th percentile of the round trip.
        indirect_count: Helpers of an indirect probe (k of the paper). More tolerate more loss, and cost more messages.
        stranger_intervals: Under a partial overlay, the probe intervals between two probes of a random non-neighbour,
            jittered by half. These probes find a member that died together with all its neighbours, after about this
            time. From `crowd_members_min` members on they are six times rarer, because a mass failure makes each member
            probe its ring successor.
        suspicion_multiplier: Least suspicion timeout, in probe intervals times max(1, log10 of the cluster's size).
            Raising it lowers false positives, and delays every death that no refused connection proves. This value
            minus 2 is the number of confirmations that shorten the longest timeout to the least (Lifeguard's k).
        suspicion_max_multiplier: Suspicion timeout without confirmations, as a multiple of the least (Lifeguard's
            beta).
        health_score_max: Highest local health score (Lifeguard's S, less one); 0 disables the score. The probes of an
            unhealthy node take up to this plus one times as long. Raising it means fewer false accusations by a slow
            node, which leaves more detection to the other members.
        tells_suspects: Piggyback a suspicion on every message to the suspect (Lifeguard's buddy system), so that it can
            refute at once. Turn it off only to measure its benefit.
        retransmit_multiplier: Each claim is sent this number times ceil(log10(n + 1)). Raising it makes dissemination
            more reliable, and messages longer.
        gossip_interval_s: Time between gossip rounds, which send queued claims without waiting for a probe. Nothing is
            sent while the queue is empty.
        gossip_fan: Members that each gossip round sends to.
        push_pull_interval_s: Time between comparisons of the member list with a random member's, jittered by a quarter,
            and longer above 32 members. Lists that differ are exchanged whole, which repairs lost gossip. While members
            come and go, a shorter time costs bytes in proportion to the cluster's size.
        crowd_members_min: Cluster size from which many arrivals in a short time count as a join storm
            (`fdn.topologies.swim.join_storm`).
        crowd_intervals_max: Longest time, in probe intervals, for which a join storm extends a probe or a suspicion. A
            refused connection counts immediately. 0 turns off this extension and the admission in batches.
        statements_max: Recent claims about one member that are kept for diagnosis. About 150 bytes each.
        claims_per_message_max: Most claims in one message; further claims go into another, or wait. A claim takes about
            200 bytes.
        push_pull_claims_max: Most claims in one push-pull message. Larger messages suit a driver that sends them in
            chunks; smaller ones all go out at once.
        forget_dead_s: Time for which dead and left members are remembered (Serf's reconnect timeout). They are dialled
            after a partition, and stale claims about them are recognised. It costs memory, which `members_max` bounds.
        members_max: Size of the member table, including dead and left members. Past it the oldest tombstones are
            evicted; then claims about new members are refused and counted.
    """

    probe_interval_s: float = 1.0
    ack_timeout_s: float = 0.5
    indirect_count: int = 3
    stranger_intervals: float = 10.0
    suspicion_multiplier: int = 4
    suspicion_max_multiplier: int = 6
    health_score_max: int = 7
    tells_suspects: bool = True
    retransmit_multiplier: int = 4
    gossip_interval_s: float = 0.2
    gossip_fan: int = 3
    push_pull_interval_s: float = 30.0
    crowd_members_min: int = LARGE_MEMBERS
    crowd_intervals_max: float = 30.0
    statements_max: int = 16
    claims_per_message_max: int = 64
    push_pull_claims_max: int = 512
    forget_dead_s: float = 86400.0
    members_max: int = 16384

    def __post_init__(self) -> None:
        check_positive(self, may_be_0=("health_score_max", "tells_suspects", "crowd_intervals_max"))
        if self.ack_timeout_s >= self.probe_interval_s:
            raise ValueError(
                f"ack_timeout_s is {self.ack_timeout_s}, probe_interval_s {self.probe_interval_s}; "
                "the timeout must be shorter, so that helpers have the rest of the interval"
            )
        for name in ("claims_per_message_max", "push_pull_claims_max"):
            if getattr(self, name) > CLAIMS_MAX:
                raise ValueError(f"{name} is {getattr(self, name)}; receivers read {CLAIMS_MAX} at most")

    @classmethod
    def local(cls) -> "SwimSettings":
        """Return the settings for loopback, where round trips are far below a millisecond and timeouts can be short."""
        return cls(
            probe_interval_s=0.25,
            ack_timeout_s=0.1,
            gossip_interval_s=0.05,
            push_pull_interval_s=15.0,  # memberlist's DefaultLocalConfig
            forget_dead_s=600.0,  # on a developer's machine most of the dead never come back
        )

    @classmethod
    def lan(cls) -> "SwimSettings":
        """Return the settings for one site."""
        return cls()

    @classmethod
    def wan(cls) -> "SwimSettings":
        """Return the settings for several sites (memberlist's DefaultWANConfig)."""
        return cls(
            probe_interval_s=5.0,
            ack_timeout_s=3.0,
            suspicion_multiplier=6,
            gossip_interval_s=0.5,
            gossip_fan=4,
            push_pull_interval_s=60.0,
        )
