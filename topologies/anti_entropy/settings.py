"""Settings of anti-entropy, with their units and trade-offs."""

import msgspec

from fdn.topologies.range_check import check_positive

__all__ = ("AntiEntropySettings",)


class AntiEntropySettings(msgspec.Struct, frozen=True, kw_only=True):
    """The intervals and size limits of replica comparison. All nodes of a cluster should agree.

    Attributes:
        interval_s: Time between rounds with a random peer, jittered by a quarter. A shorter interval repairs sooner. A
            round between equal replicas costs one message of about twenty bytes.
        pause_s: Delay before the follow-up round with a peer, when a round hit a size limit.
        parts_max: Subtrees that are read from one message. The next round finds the rest. The reply to one message has
            at most `parts_max * list_entries_max` entries.
        list_entries_max: A subtree with at most this many entries is listed instead of being divided again. A higher
            value saves round trips, and costs bytes.
        message_bytes_max: Approximate size of one message of entries. The default is that of all bulk traffic on the
            control plane.
        entry_bytes_max: Largest entry, key and value together. A larger local entry is refused, and a peer's is
            ignored.
        answer_bytes_max: Bytes of entries sent in reply to one message. The rest follows in the next round.
        entries_max: Most keys. At this limit a new local key is refused, and a peer's is ignored.
        total_bytes_max: Entries from peers are ignored if they would exceed this total. Local entries are exempt: their
            writer bounds them.
    """

    interval_s: float = 10.0
    pause_s: float = 0.05
    parts_max: int = 256
    list_entries_max: int = 16
    message_bytes_max: int = 64 << 10
    entry_bytes_max: int = 64 << 10
    answer_bytes_max: int = 1 << 20
    entries_max: int = 1_000_000
    total_bytes_max: int = 1 << 30

    def __post_init__(self) -> None:
        check_positive(self)
