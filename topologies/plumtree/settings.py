"""Settings of Plumtree, with their units, their trade-offs and the sources of their defaults."""

import msgspec

from fdn.topologies.range_check import check_positive

__all__ = ("PlumtreeSettings",)


class PlumtreeSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The timers and limits of broadcasting. All nodes of a cluster should agree.

    Attributes:
        graft_timeout_s: Time to wait for an announced message before requesting it (T1). The paper sets it above the
            overlay's delivery time. A longer time repairs later; a shorter one requests messages that are still in
            flight.
        graft_retry_s: Time to wait for one announcer before trying the next (T2), about one round trip.
        ihave_interval_s: Time for which announcements are batched; 0 sends them after each input. A longer time saves
            messages, and delays repair.
        ihave_batch_max: A batch of this many announcements for one peer is sent at once.
        threshold: On a root's own tree, a lazy neighbour replaces the parent if its path is this many hops shorter (the
            paper's figure for one sender).
        shared_threshold: The `threshold` of the shared tree (the paper's figure for many senders). It is higher,
            because a path that is short for one root is long for another.
        own_tree_after: Broadcasts after which a root gets its own tree. That tree begins as a copy of the shared one,
            so nothing is flooded. A lower number gives rare senders shorter paths, and costs state.
        own_tree_idle_s: Silence after which a root's count of broadcasts restarts, and its tree may be evicted.
        trees_max: Most per-root trees; each takes about 100 bytes per lazy neighbour. Past it, the least recently used
            tree is evicted. A root that finds all trees in use keeps to the shared one.
        received_window: Size of each root's deduplication window. A message that is overtaken by this many others of
            its root counts as a duplicate.
        roots_max: Most roots whose numbers are remembered. Past it, the root that has been silent for longest is
            forgotten; a late duplicate of its messages would be delivered again.
        store_max: Messages kept to serve grafts.
        store_bytes_max: Payload bytes kept to serve grafts. Past either limit the oldest messages are evicted, and a
            peer that lacks them needs anti-entropy.
        missing_max: Most announced messages to wait for. Announcements of further messages are ignored and counted.
        payload_bytes_max: Largest payload. A larger local payload is refused, and a peer's is ignored.
    """

    graft_timeout_s: float = 0.5
    graft_retry_s: float = 0.1
    ihave_interval_s: float = 0.1
    ihave_batch_max: int = 256
    threshold: int = 3
    shared_threshold: int = 7
    own_tree_after: int = 8
    own_tree_idle_s: float = 60.0
    trees_max: int = 32
    received_window: int = 1024
    roots_max: int = 16384
    store_max: int = 4096
    store_bytes_max: int = 8 << 20
    missing_max: int = 4096
    payload_bytes_max: int = 64 << 10

    def __post_init__(self) -> None:
        check_positive(self, may_be_0=("ihave_interval_s", "own_tree_after"))
        if self.graft_retry_s > self.graft_timeout_s:
            raise ValueError(
                f"graft_retry_s is {self.graft_retry_s}, graft_timeout_s {self.graft_timeout_s}; one round trip must "
                "not be longer than the way through the overlay"
            )
        if self.store_bytes_max < self.payload_bytes_max:
            raise ValueError(
                f"store_bytes_max is {self.store_bytes_max}, payload_bytes_max {self.payload_bytes_max}; the store "
                "must hold one payload at least"
            )
