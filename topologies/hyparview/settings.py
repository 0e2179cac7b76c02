"""Settings of HyParView, with their units, their trade-offs and the sources of their defaults."""

import math

import msgspec

from fdn.topologies.hyparview.messages import PEERS_MAX

__all__ = ("HyParViewSettings",)

_MAY_BE_INFINITE = ("mix_interval_s", "optimise_interval_s")


class HyParViewSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The view sizes and timers of HyParView. All nodes of a cluster should agree.

    Defaults are the paper's (HyParView, section 5.1) unless stated otherwise.

    Attributes:
        active_max: Size of the active view: the fan-out plus one, or log10(n) + 1 at 10,000 nodes. A larger view
            survives more simultaneous failures, and costs links and duplicates of every flooded message. In a full
            view, each new neighbour demotes another.
        passive_max: Size of the passive view: 6 (log10(n) + 1). A larger view survives larger failures, and costs
            memory. In a full view, each new peer evicts another.
        arwl: Active random walk length: hops that a `ForwardJoin` walks.
        prwl: Passive random walk length: hops before the walk's end at which the new node enters a passive view.
        shuffle_walk: Hops that a `Shuffle` walks. The paper gives no figure; `arwl` is usual.
        shuffle_active_count: Neighbours in a `Shuffle` (ka).
        shuffle_passive_count: Passive peers in a `Shuffle` (kp).
        shuffle_interval_s: Time between shuffles, jittered by a quarter (the paper's cycle). A shorter time refreshes
            passive views sooner. Each interval costs about 14 messages per node.
        request_timeout_s: Timeout for dialling a peer and getting its reply to a neighbour request.
        refusals_max: After this many refusals, a node that has neighbours stops its requests until the next retry. The
            refusing peers have full views, so the overlay is dense enough. An isolated node is not refused.
        retry_min_s: First backoff between rounds of requests. It doubles up to `retry_max_s` while the rounds fail.
        retry_max_s: Longest backoff. A shorter one fills the last slots sooner, and dials more.
        drain_timeout_s: Longest wait for a demoted neighbour's `Drained`, before its link is closed.
        draining_max: Draining links at which no further neighbour is demoted, and joiners are redirected. Peers that
            demote this node, and late replies, may add twice `active_max`. Past that, the oldest link is closed at
            once.
        mix_interval_s: Time between trades of one neighbour for a random peer, jittered by half. Trades link two halves
            of an overlay whose views are all full. Each costs about four link changes in the cluster. Infinity disables
            them, as in the paper.
        mix_fan: Approximate number of nodes that start a trade with a new or revived member. These links join the sides
            of a healed partition.
        optimise_interval_s: Time between attempts to replace a far neighbour with a nearer passive peer, jittered by
            half. In a cluster over several sites, this lowers the latency of links and broadcasts. Infinity disables
            it.
        unbiased_count: Number of farthest neighbours that are never traded. They hold the sites together.
        large_members: Cluster size from which a node leaves one slot free, and has at most two requests pending.
            Joiners and nodes that have lost a neighbour then find a free slot with few dials.
        refill_s: Longest delay before a lost neighbour is replaced; the shortest is half of it. It applies from
            `large_members` on, to a node that keeps three neighbours and half of `active_max`.
        contacts_max: Size of the random sample of members to join through. A contact is kept when dialling it fails.
        gone_max: Dead and left members remembered, so that shuffles do not bring them back. Past it the oldest is
            forgotten, and may be dialled in vain once more by each node.
    """

    active_max: int = 5
    passive_max: int = 30
    arwl: int = 6
    prwl: int = 3
    shuffle_walk: int = 6
    shuffle_active_count: int = 3
    shuffle_passive_count: int = 4
    shuffle_interval_s: float = 10.0
    request_timeout_s: float = 5.0
    refusals_max: int = 4
    retry_min_s: float = 1.0
    retry_max_s: float = 60.0
    drain_timeout_s: float = 2.0
    draining_max: int = 16
    mix_interval_s: float = 600.0
    mix_fan: float = 2.0
    optimise_interval_s: float = math.inf
    unbiased_count: int = 1
    large_members: int = 1 << 30
    refill_s: float = 20.0
    contacts_max: int = 16
    gone_max: int = 1024

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if not value > 0 or (math.isinf(value) and name not in _MAY_BE_INFINITE):
                raise ValueError(f"{name} is {value}; it must be above 0")
        if self.prwl > self.arwl:
            raise ValueError(
                f"prwl is {self.prwl}, arwl {self.arwl}; a walk must pass its passive hop before its end, so that "
                "a new node enters passive views at all"
            )
        if self.shuffle_active_count + self.shuffle_passive_count >= PEERS_MAX:
            raise ValueError(
                f"a shuffle of {self.shuffle_active_count} active and {self.shuffle_passive_count} passive peers is "
                f"too long; receivers read {PEERS_MAX} with the sender itself"
            )
        if self.retry_min_s > self.retry_max_s:
            raise ValueError(
                f"retry_min_s is {self.retry_min_s}, retry_max_s {self.retry_max_s}; the minimum must not exceed the "
                "maximum"
            )
