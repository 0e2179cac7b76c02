"""The limits of a transport. Every queue, frame and wait has one, documented with the cost of raising it."""

import math

import msgspec

__all__ = ("FRAME_SLACK_BYTES", "Limits")

KIB = 1024
MIB = 1024 * KIB

# The bytes of `frame_bytes_max` that are reserved for everything but the body: version, array, address, ids and meta
# (64 KiB at most, docs/spec/0001-wire.md section 7).
FRAME_SLACK_BYTES = 128 * KIB


# in these fields 0 turns the feature off; all others must be positive
_MAY_BE_ZERO = ("spin_s", "io_nice")


class Limits(msgspec.Struct, frozen=True):
    """The limits of one transport.

    Attributes:
        frame_bytes_max: The largest frame accepted; libzmq drops the connection of a peer that announces more. It must
            be the same on every node, or the larger sender loses its links. Raising it lets one peer hold more memory.
        batch_bytes_max: A batch is closed when its estimated size reaches this. Larger batches cost less per message,
            and delay the messages behind them.
        batch_messages_max: A batch is closed at this many envelopes; at most 65 535, the array16 of the wire.
        outbox_messages_max: Envelopes in one connection's send queue before it is `full`. They are counted when a batch
            closes, so a connection may hold one batch more.
        outbox_bytes_max: Bytes in one connection's send queue before it is `full`. One larger envelope still passes
            when nothing else waits.
        exempt_bytes_max: Queued bytes of one connection past which even credit-exempt messages (replies, handshakes,
            core messages) are dropped and counted. Such a peer sends requests without reading the replies.
        send_hwm: Batches (ZeroMQ messages) that libzmq may hold for one peer on the sending side. It is small on
            purpose: messages in fdn's send queue are coalesced, expire and are counted, and messages in libzmq are not.
            Measured one way, 100 B, two processes: 8 to 256 give the same throughput; 64 allows for batches of one.
        answers_hwm: Batches (ZeroMQ messages) of replies that a listener may have in flight to one dialler without a
            listener of its own. A batch holds one reply while the dialler is quiet, and up to 16 KiB when it is busy.
            If the limit is below a client's calls in flight, replies are refused. A higher limit lets a client that
            does not read hold more memory.
        answers_bytes_max: Bytes of large replies that may wait for one such dialler. Further replies are refused. It
            applies only where the system reports acknowledged bytes (Linux, not for ipc).
        drain_messages_max: Batches read from one socket in one turn, before other sockets and callbacks run.
        drain_s_max: Seconds that such a turn may take, handlers included.
        spin_s: Seconds of busy polling on the data sockets after a message was sent or received, before the loop may
            sleep; 0 for never. It saves two wake-ups in a round trip, and occupies a core meanwhile.
        heartbeat_interval_s: Seconds between ZMTP pings on an otherwise silent connection. A dialler of coordination or
            gossip pings half as often, and waits one interval less for the pong.
        heartbeat_timeout_s: Seconds of silence after which a coordination or gossip connection is dropped.
        heartbeat_stalled_s: Seconds of silence after which a data or events connection is dropped. libzmq stops
            reading, pongs too, while a receiver whose user code is wedged has a full queue. This must exceed the
            longest such stall that a connection should survive.
        gossip_slowness: Multiplies the ping interval and timeouts of a gossip dialler. The failure detector watches its
            peer too. It also multiplies the ping interval of data and events, whose timeout is long.
        connect_timeout_s: Seconds that a dial may wait for TCP to connect, name resolution included.
        handshake_timeout_s: Seconds that a peer may take for the ZMTP handshake once TCP is connected.
        introduction_s: Seconds that a peer connected to a listener may take to identify itself (see `Listener.admit`);
            then its connection is closed. Infinity sets no limit.
        strangers_max: Unidentified connections of one listener. Past it the oldest one is closed.
        flood_per_s: Unexpected messages per second allowed on one connection (see `Listener.count_unexpected`); past
            it, the connection is closed. libzmq reads incoming data into memory as fast as it can.
        unread_bytes_max: Memory for received but unread data of all connections. Past it the connections that hold the
            most are closed. It applies only where the system reports received bytes (Linux, not for ipc).
        envelopes_max: Envelopes accepted in one batch. An envelope of three bytes may cost a thousand times as much
            once it is decoded.
        attachments_max: Frames that may follow a batch.
        io_nice: The nice value of the I/O threads, 0 to 19: how much they yield to other threads on a busy machine. 0
            leaves them unchanged.
        chunk_bytes: A message whose payload has a larger part is sent in chunks of this size. Larger chunks give more
            throughput, but an urgent message waits for one chunk. Measured: 256 KiB gives half the throughput of 1 MiB.
        transfer_bytes_max: The largest message that is sent in chunks.
        transfers_active_max: Chunked transfers of one connection that are interleaved at once.
        transfers_max: Chunked transfers that one peer may have open to this node; past it they are refused.
        outbox_bulk_bytes_max: Bytes of large messages queued in one connection before further senders must wait. They
            are not copied, so this bounds the memory that callers keep alive.
        exempt_bulk_bytes_max: Bytes of large replies that may wait in one connection. Their senders never wait; past it
            the replies are dropped and counted.
        bulk_bytes_per_s: The pacing rate of one connection's chunks. A rate below the network's leaves gaps for other
            messages.
        bulk_window_bytes: Bytes of large messages that one peer may begin before this node has consumed the earlier
            ones. The last message may exceed the window. The peer may fill this much memory here, beside its credit.
        assembly_bytes_max: Bytes of unconsumed large messages from all peers together. Past it a message is refused,
            and its sender is notified.
        pooled_bytes_max: Memory of consumed messages that is kept for reuse. It saves the page faults of new memory,
            and is freed after some idle time.
        sockets_max: Sockets of one ZeroMQ context. Each dialled connection needs three, so libzmq's default of 1023
            ends at 80 peers. An empty slot costs 12 bytes.
    """

    frame_bytes_max: int = 16 * MIB + FRAME_SLACK_BYTES
    batch_bytes_max: int = 64 * KIB
    batch_messages_max: int = 512
    outbox_messages_max: int = 4096
    outbox_bytes_max: int = 4 * MIB
    exempt_bytes_max: int = 64 * MIB
    send_hwm: int = 64
    answers_hwm: int = 1024
    answers_bytes_max: int = 256 * MIB
    drain_messages_max: int = 64
    drain_s_max: float = 0.002
    spin_s: float = 0.0
    io_nice: int = 0
    heartbeat_interval_s: float = 1.0
    heartbeat_timeout_s: float = 5.0
    heartbeat_stalled_s: float = 30.0
    gossip_slowness: float = 1.0
    connect_timeout_s: float = 3.0
    handshake_timeout_s: float = 3.0
    introduction_s: float = math.inf
    strangers_max: int = 256
    flood_per_s: int = 20_000
    unread_bytes_max: int = 256 * MIB
    envelopes_max: int = 8192
    attachments_max: int = 64
    chunk_bytes: int = 1 * MIB
    transfer_bytes_max: int = 1025 * MIB
    transfers_active_max: int = 4
    transfers_max: int = 16
    outbox_bulk_bytes_max: int = 16 * MIB
    exempt_bulk_bytes_max: int = 1024 * MIB
    bulk_bytes_per_s: float = math.inf
    bulk_window_bytes: int = 64 * MIB
    assembly_bytes_max: int = 2048 * MIB
    pooled_bytes_max: int = 64 * MIB
    sockets_max: int = 16_384

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if value < 0 or (value == 0 and name not in _MAY_BE_ZERO):
                raise ValueError(f"{name}={value} is not a bound; give a positive number")
        if self.batch_messages_max > 65_535:
            raise ValueError(
                f"batch_messages_max={self.batch_messages_max} exceeds 65535, the most that a batch may hold"
            )
        smallest = 2 * FRAME_SLACK_BYTES
        if self.frame_bytes_max < max(smallest, 2 * self.batch_bytes_max):
            raise ValueError(
                f"frame_bytes_max={self.frame_bytes_max} is too small: give at least {smallest}, "
                f"and twice batch_bytes_max={self.batch_bytes_max}"
            )
        if self.heartbeat_interval_s >= min(self.heartbeat_timeout_s, self.heartbeat_stalled_s):
            raise ValueError(
                f"heartbeat_interval_s={self.heartbeat_interval_s} must be below heartbeat_timeout_s="
                f"{self.heartbeat_timeout_s} and heartbeat_stalled_s={self.heartbeat_stalled_s}"
            )

    @property
    def body_bytes_max(self) -> int:
        """The largest body that fits into one frame."""
        return self.frame_bytes_max - FRAME_SLACK_BYTES
