"""Settings of anti-entropy: units, and what is traded by changing them."""

import dataclasses

from fdn.topologies.ranges import check_positive

__all__ = ("AntiEntropySettings",)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AntiEntropySettings:
    """How replicas are compared. All nodes of a cluster should agree.

    Attributes:
        interval_s: One round with a random peer this often, jittered by a quarter. Shorter repairs sooner; a round
            between equal replicas costs one message of some twenty bytes.
        pause_s: The pause before the next round with a peer when one found more than it could take.
        parts_max: Parts of the tree in one message; more are not read, and found in the next round. The answer to one
            message has at most `parts_max * list_entries_max` entries.
        list_entries_max: A part with at most this many entries is listed instead of being divided again: fewer round
            trips, more bytes.
        message_bytes_max: Entries are sent in messages of about this size, 64 KiB as all bulk of the control plane.
        entry_bytes_max: Larger entries, key and value together, are refused here, and ignored from others.
        answer_bytes_max: No more bytes of entries are sent for one message; the rest follows in the next round.
        entries_max: Past it new keys are refused here, and ignored from others.
        total_bytes_max: Past it what others have is ignored; what is put here has its own bounds.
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
