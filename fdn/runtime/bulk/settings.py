"""The limits and timeouts of bulk transfers."""

import msgspec

from fdn.topologies.range_check import check_positive

__all__ = ("BulkSettings",)

_KIB = 1024
_MIB = 1024 * _KIB


class BulkSettings(msgspec.Struct, frozen=True, kw_only=True):
    """One node's limits for bulk transfers. Peers may differ; only the wire format's chunk limit binds both.

    Attributes:
        whole_bytes_max: The largest message that is sent without chunking. A lower value costs round trips; a higher
            value lets one message delay others for longer.
        piece_bytes: The chunk size, at most 64 KiB. Smaller chunks delay other messages less, but each chunk costs a
            round trip.
        transfer_bytes_max: The largest message, sent or received.
        active_max: The transfers to one peer that are served round-robin. Further transfers wait in FIFO order.
        queue_transfers_max: The transfers to one peer, waiting ones included. A further message is dropped and counted.
        queue_bytes_max: The bytes of all transfers to one peer, waiting ones included.
        taken_max: The incomplete incoming transfers per peer. A further transfer is refused as busy.
        taken_bytes_max: The announced bytes of one peer's incoming transfers.
        taken_total_bytes_max: The announced bytes of all incoming transfers.
        ack_timeout_s: The time after which an unacknowledged chunk is retransmitted.
        attempts_max: The consecutive timeouts or busy refusals after which a transfer fails.
        retry_s: The backoff after a busy refusal.
        stale_s: The time without a chunk after which an incoming transfer is dropped. A longer time lets a transfer
            resume after a longer outage, but holds its memory meanwhile.
    """

    whole_bytes_max: int = 16 * _KIB
    piece_bytes: int = 64 * _KIB
    transfer_bytes_max: int = 64 * _MIB
    active_max: int = 4
    queue_transfers_max: int = 64
    queue_bytes_max: int = 64 * _MIB
    taken_max: int = 4
    taken_bytes_max: int = 64 * _MIB
    taken_total_bytes_max: int = 256 * _MIB
    ack_timeout_s: float = 2.0
    attempts_max: int = 5
    retry_s: float = 1.0
    stale_s: float = 30.0

    def __post_init__(self) -> None:
        check_positive(self)
        if self.piece_bytes > 64 * _KIB:
            raise ValueError(f"piece_bytes is {self.piece_bytes}; receivers take 65536 at most")
