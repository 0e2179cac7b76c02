"""The messaging sections of the settings: `data`, `calls`, `events`, `delivery`, `blobs` and `shared`.

The comment above each field is its documentation for users.
"""

from dataclasses import dataclass
from typing import ClassVar, Final

from fdn.errors import ConfigError
from fdn.settings.fields import Seconds, duration, one_of, within
from fdn.settings.section import Section
from fdn.settings.validation import check_section

__all__ = ("BlobSettings", "CallSettings", "DataSettings", "DeliverySettings", "EventSettings", "SharedSettings")

_KIB: Final = 1024
_MIB: Final = 1024 * _KIB
_GIB: Final = 1024 * _MIB


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class DataSettings(Section):
    """`data`: the plane on the user's event loop, which carries calls, casts and events."""

    KEY: ClassVar[str] = "data"

    # Flow control window: messages that one peer may have on their way to this node, and waiting for one receiver here.
    # Higher tolerates longer pauses of a handler, and queues more work that another node could run. Below the
    # default, either window bounds a member's waiting messages for all receivers together.
    credit_messages: int = within(8192, 16, 10_000_000)

    # Flow control window: bytes that one peer may have on their way to this node, and waiting for one receiver here.
    # Multiply by the number of peers and slow receivers for the worst case.
    credit_bytes: int = within(8 * _MIB, 64 * _KIB, 4 * _GIB)

    # Largest number of parallel connections (lanes) to each peer. More lanes reduce head-of-line blocking between keys,
    # and fill long fat networks. Each lane costs two file descriptors and a credit window at both ends. Casts and
    # events without a key use the first lane, and keep their order.
    parallelism: int = within(1, 1, 64)

    # Back-pressure when the queue to a node is full: `wait` blocks the sender until its deadline at most; `refuse`
    # raises Overloaded immediately. The queue fills when the receiver grants no credit or the network is slow.
    when_full: str = one_of("wait", "refuse")

    # Whether batches from 1 KiB are compressed (zlib, level 1) where they shrink. That takes processor time, so it
    # pays on networks below 1 Gbit/s, and only costs on faster ones.
    compression: str = one_of("off", "on")

    # Congestion control for each link. `on` shrinks the window while queued messages keep their credit, and shrinks
    # batches on slow networks. `lanes` also uses fewer than `parallelism` lanes when more do not help. `off` only
    # measures. Idle links are unaffected.
    adapt: str = one_of("on", "lanes", "off")

    # Seconds of work that may be in flight to a saturated peer. Lower keeps more messages at the sender, where they can
    # be overtaken, expire or be rerouted. A value below the pauses of the peer's handlers starves them.
    backlog_s: Seconds = duration(0.25, 0.005, 60.0)

    # Seconds that the event loop may be blocked before the node counts as stalled, and callers avoid it. A value below
    # a handler's usual pauses makes traffic flap.
    stall_warn_s: Seconds = duration(0.5, 0.05, 3600.0)

    # Seconds that the event loop may be blocked before the node counts as wedged: it gets no calls and renews no
    # sessions. Lower releases its work sooner. Allow for long garbage collections and imports.
    stall_max_s: Seconds = duration(15.0, 0.1, 86400.0)

    # Seconds between heartbeats of the event loop. Lower notices a stall sooner, and wakes an idle loop more often.
    # Above 16 members, a loop that has slept for eight heartbeats gets the next one up to four intervals later.
    beat_interval_s: Seconds = duration(0.25, 0.01, 60.0)

    # Whether an idle node sleeps, or busy-polls its sockets for `spin_s` after each message. `spin` lowers latency, and
    # occupies one core while there is traffic.
    latency: str = one_of("sleep", "spin")

    # Seconds that `latency = "spin"` polls after a message. Higher also speeds up sparser traffic, and keeps a core
    # busy longer.
    spin_s: Seconds = duration(0.001, 0.00001, 1.0)

    # Messages that a sending task may queue before it yields to the event loop, even while there is room. Higher
    # favours throughput of one sender, lower the latency of everything else on the loop.
    sends_per_pass_max: int = within(512, 1, 65536)

    # Largest message body, in bytes. The default fits 1 GiB plus encoding overhead. One message can use this amount of
    # the receiver's memory.
    body_bytes_max: int = within(1 * _GIB + 1 * _MIB, 1 * _KIB, 64 * _GIB)

    # Largest body in one frame, in bytes. It limits clients and peers that do not support chunking. Set one value on
    # all nodes: a node that sends larger frames loses its links.
    frame_bytes_max: int = within(16 * _MIB, 128 * _KIB, 1 * _GIB)

    # Chunk size of large bodies, in bytes. Other messages pass between chunks. Lower reduces the latency of urgent
    # messages; higher raises throughput.
    chunk_bytes: int = within(1 * _MIB, 64 * _KIB, 16 * _MIB)

    # Bytes of incomplete or unhandled large messages from one peer; one message may exceed the limit. Higher lets the
    # peer run further ahead of slow handlers, and uses more memory.
    bulk_window_bytes: int = within(64 * _MIB, 1 * _MIB, 64 * _GIB)

    # Bytes that may wait inside a client for one subscription or service; one message may exceed the limit. Further
    # messages wait at the node. Higher absorbs larger bursts, and uses more of each client's memory.
    client_window_bytes: int = within(64 * _MIB, 64 * _KIB, 64 * _GIB)

    # Bytes of incomplete or unhandled large messages from all peers. At the limit the sender of a large message gets
    # Overloaded.
    assembly_bytes_max: int = within(2 * _GIB, 1 * _MIB, 256 * _GIB)

    # Rate limit for large messages on one connection, in bytes per second; 0 means no limit. A value below the
    # network's bandwidth leaves room for other traffic.
    bulk_bytes_per_s: float = within(0.0, 0.0, 1e12)

    # Nice value of the data plane's I/O threads (Linux). On a saturated machine, higher keeps heartbeats on time and
    # lowers throughput.
    io_nice: int = within(0, 0, 19)

    # TCP connections that share the large messages of each link to another host, chunk by chunk and in order. With 1,
    # each link chooses: see `stripes_max`. Give the receiver's `credit_bytes` two chunks for each.
    stripes: int = within(1, 1, 16)

    # TCP connections that a link opens by itself for large messages, if its round trip is 5 ms or more. Messages keep
    # their order. 1 turns that off, as do `adapt = "off"` and a `stripes` above 1.
    stripes_max: int = within(4, 1, 16)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)
        for lower, upper in (("beat_interval_s", "stall_warn_s"), ("stall_warn_s", "stall_max_s")):
            if getattr(self, lower) >= getattr(self, upper):
                raise ConfigError(
                    f"data.{lower} = {getattr(self, lower):g} is not below data.{upper} = {getattr(self, upper):g}",
                    hint=f"raise data.{upper}, or lower data.{lower}",
                    key=f"data.{lower}",
                )


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class CallSettings(Section):
    """`calls`: requests that wait for a reply, and the services that handle them."""

    KEY: ClassVar[str] = "calls"

    # Seconds that a call may take unless the caller passes `timeout=`. It also applies inside a longer `fdn.deadline`.
    timeout_s: Seconds = duration(5.0, 0.001, 86400.0)

    # Calls of this node that may await an answer at once. Higher lets more wait, in memory; past it `call` raises
    # Overloaded.
    in_flight_max: int = within(65536, 1, 10_000_000)

    # Calls that one client may have in flight at this node. Higher lets one client use more of the node's
    # time and memory. At the limit, calls raise Overloaded. `data.credit_messages` limits a client's casts.
    client_calls_max: int = within(16384, 1, 10_000_000)

    # Default number of worker tasks per service. Higher overlaps more I/O; it adds no CPU.
    concurrency: int = within(64, 1, 65536)

    # Requests that may wait for a free worker of one service. Further calls raise Overloaded. Higher absorbs larger
    # bursts, and lets more answers arrive late. Further casts slow their senders. With less than the default, they are
    # dropped and counted.
    mailbox_max: int = within(65536, 1, 10_000_000)

    # Items of one stream that may wait at its reader. Higher lets a producer run further ahead of a slow reader.
    stream_window_items: int = within(1024, 1, 1_000_000)

    # Bytes of one stream that may wait at its reader; one item may exceed the limit.
    stream_window_bytes: int = within(1 * _MIB, 1 * _KIB, 1 * _GIB)

    # Services that clients may register at this node, half of them under one key or id. A client that comes from
    # another node may exceed both limits by as much again. All travel in one record to every member.
    client_services_max: int = within(20_000, 1, 100_000)

    # Calls in flight to one service of one client. An equal number may wait.
    client_service_calls_max: int = within(1024, 1, 1_000_000)

    # Retries of calls that certainly did not run, on other nodes if possible. Retries add load during failures, so they
    # are off by default and limited to 20% of calls. A policy (`services.NAME`) sets retries for one service, and also
    # retries idempotent methods.
    retries: int = within(0, 0, 16)

    # Encoded bytes of all answers that one `ask_all` accepts. An answer that does not fit is reported as `too_large`.
    ask_all_bytes_max: int = within(16 * _MIB, 1 * _KIB, 1 * _GIB)

    # Members that one `ask_all` asks at once. Higher finishes sooner in a large cluster, and makes larger bursts.
    ask_all_concurrency: int = within(64, 1, 1024)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class EventSettings(Section):
    """`events`: publish and subscribe."""

    KEY: ClassVar[str] = "events"

    # Largest number of parallel connections (lanes) to each peer on the `events` channel. `data.parallelism` describes
    # the costs.
    parallelism: int = within(1, 1, 64)

    # Whether batches of events from 1 KiB are compressed (zlib, level 1).
    compression: str = one_of("off", "on")

    # Default number of events that one subscription queues. Higher tolerates longer pauses of the subscriber. At the
    # limit the subscription's policy applies.
    queue_max: int = within(8192, 1, 10_000_000)

    # Default number of payload bytes that one subscription queues.
    queue_bytes_max: int = within(16 * _MIB, 1 * _KIB, 4 * _GIB)

    # Size of the events that a node keeps until it has met its cluster, in case a durable stream stores them.
    unplaced_bytes_max: int = within(8 * _MIB, 0, 4 * _GIB)

    # Subscriptions of this node, those of its clients included. All their patterns travel in one record to every
    # member: prefer few wide ones. The clients of one key may use half. Clients that move here from another node may
    # fill the node, and their key's share, to twice the limit.
    subscriptions_max: int = within(20_000, 1, 100_000)

    # Subscriptions per client. Higher lets one client take a larger share of the node's limits.
    client_subscriptions_max: int = within(10_000, 1, 100_000)

    # Seconds that `subscribe` waits for members to confirm a subscription. A member that has not confirmed by then is
    # listed as unaware.
    subscribe_timeout_s: Seconds = duration(2.0, 0.01, 3600.0)

    # In a sparse `topology`: largest number of nodes that a publisher or a new subscriber contacts directly. Events for
    # more nodes use broadcast trees, which pass through every member. Higher is faster for mid-sized audiences, and
    # opens more connections. A cluster that has outgrown the full mesh by itself uses at least 100.
    direct_max: int = within(32, 0, 100_000)

    # Seconds that an event from a broadcast tree waits for its publisher's previous event. Higher loses fewer events
    # during tree repair, and delays events longer after a loss.
    gap_s: Seconds = duration(2.0, 0.01, 60.0)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class BlobSettings(Section):
    """`blobs`: large objects that this node holds, and that other nodes fetch in chunks ("pieces")."""

    KEY: ClassVar[str] = "blobs"

    # Piece size in bytes for blobs that this node creates. Higher has less overhead; lower detects corruption sooner,
    # and repeats less after a link failure.
    piece_bytes: int = within(1 * _MIB, 64 * _KIB, 8 * _MIB)

    # Pieces that one transfer requests ahead, and that each end keeps in memory. Higher suits paths with more latency.
    window_pieces: int = within(8, 1, 256)

    # Seconds that one request for a piece may take before the next holder is asked.
    piece_timeout_s: Seconds = duration(10.0, 0.01, 3600.0)

    # Seconds without a piece after which a transfer gives up. Higher tolerates a longer network outage.
    patience_s: Seconds = duration(60.0, 0.0, 86400.0)

    # Blobs that this node holds at once; past it making one raises Overloaded.
    held_max: int = within(1024, 1, 1_000_000)

    # Total bytes of the blobs that this node holds in memory.
    memory_bytes_max: int = within(1 * _GIB, 0, 1024 * _GIB)

    # Largest blob that is read into memory at once; larger ones are saved, or taken piece by piece.
    read_bytes_max: int = within(1 * _GIB, 0, 1024 * _GIB)

    # Directory for the unnamed files that hold blobs made from iterables. Empty uses the system's temporary directory,
    # which may be in memory.
    spool_dir: str = ""

    def __post_init__(self) -> None:
        check_section(self, self.KEY)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class DeliverySettings(Section):
    """`delivery`: acknowledged delivery. At-most-once messages, the default, do not use it."""

    KEY: ClassVar[str] = "delivery"

    # Unacknowledged messages that this node keeps, counted once per receiving node. Higher tolerates a longer outage of
    # a receiver, and loses more if this node dies. At the limit `when_full` applies.
    buffer_max: int = within(8192, 1, 10_000_000)

    # Payload bytes of the unacknowledged messages that this node keeps, counted once per receiving node.
    buffer_bytes_max: int = within(16 * _MIB, 1 * _KIB, 4 * _GIB)

    # Copies that this node keeps between their ACK and their HANDLED. Past this limit the oldest copies for the slowest
    # receiver are dropped, logged and counted; their messages are lost if that receiver dies. The node keeps as many
    # further copies for silent and wedged members.
    unhandled_max: int = within(65536, 1, 10_000_000)

    # Payload bytes of the copies that this node keeps between their ACK and their HANDLED. The node keeps as many
    # further bytes for silent and wedged members.
    unhandled_bytes_max: int = within(64 * _MIB, 1 * _KIB, 4 * _GIB)

    # Seconds that a message is kept for a silent or wedged member. An acknowledged, unhandled message waits as long for
    # a new member when its group or service has none left.
    member_wait_s: Seconds = duration(60.0, 0.0, 86_400.0)

    # Receivers that one copy goes to, one after the other, before it is given up. This limit stops a message that
    # crashes every receiver.
    receivers_max: int = within(16, 1, 1000)

    # Default back-pressure when the buffer is full: the publisher either waits or gets Overloaded.
    when_full: str = one_of("wait", "refuse")

    # Seconds before the first retransmission of an unacknowledged message, with 50% jitter. The delay grows with slow
    # acknowledgements, and doubles with each retransmission. Lower repairs a loss sooner, and sends more duplicates to
    # a busy receiver.
    retransmit_min_s: Seconds = duration(0.25, 0.01, 60.0)

    # Longest pause between retransmissions, in seconds.
    retransmit_max_s: Seconds = duration(5.0, 0.01, 600.0)

    # Receive window: messages accepted from one node beyond its first missing message. Higher lets more messages
    # overtake a blocked one; each costs a stored sequence number.
    window_max: int = within(8192, 16, 1_000_000)

    # Messages that may wait for a predecessor in key order or causal order. The node drops further messages, and their
    # sender retransmits them.
    held_max: int = within(4096, 1, 1_000_000)

    # Seconds that a message with `causal=` waits for its predecessors before it is delivered anyway. Higher preserves
    # the order through longer outages.
    held_max_s: Seconds = duration(5.0, 0.01, 3600.0)

    # Sender streams that the node tracks to detect retransmissions. At the limit it forgets the stream that was idle
    # longest.
    streams_max: int = within(4096, 1, 1_000_000)

    # Messages per origin in the deduplication window of `effectively_once`. Higher detects later duplicates; each
    # message costs about 100 bytes.
    dedup_window: int = within(8192, 1, 10_000_000)

    # Origins (nodes and clients) that have a deduplication window. Multiply by `dedup_window` for the worst case.
    dedup_origins_max: int = within(256, 1, 1_000_000)

    # Labels of `causal=` whose history the node tracks.
    causal_labels_max: int = within(1024, 1, 1_000_000)

    # Causal predecessors that one message may list. Higher preserves the order among more nodes; each predecessor adds
    # about 60 bytes to a message.
    causal_past_max: int = within(128, 1, 256)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)
        if self.retransmit_min_s > self.retransmit_max_s:
            raise ConfigError(
                f"delivery.retransmit_min_s = {self.retransmit_min_s:g} is above delivery.retransmit_max_s = "
                f"{self.retransmit_max_s:g}",
                hint="raise delivery.retransmit_max_s, or lower delivery.retransmit_min_s",
                key="delivery.retransmit_min_s",
            )


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class SharedSettings(Section):
    """`shared`: memory that the nodes of one host share, through /dev/shm."""

    KEY: ClassVar[str] = "shared"

    # Whether nodes of this host and user pass arrays and buffers in shared memory as handles. If false, or without
    # /dev/shm, they are sent as frames.
    enabled: bool = True

    # Bytes of shared memory that this node may have allocated. At the limit, or when /dev/shm is full, allocations use
    # private memory, which is sent as frames.
    bytes_max: int = within(4 * _GIB, 0, 1024 * _GIB)

    # Segments that this node has made, or mapped, at once; each costs two descriptors. At the limit, incoming data is
    # copied.
    segments_max: int = within(256, 0, 100_000)

    # Bytes of released shared memory kept for reuse, which avoids page faults.
    spare_bytes_max: int = within(128 * _MIB, 0, 64 * _GIB)

    # Seconds between sweeps for files that killed processes left in /dev/shm. A node also sweeps when it starts.
    sweep_interval_s: Seconds = duration(60.0, 0.1, 86400.0)

    # Bytes of shared memory through which this node sends large messages to nodes of this host, at most `bytes_max`.
    # Messages that do not fit travel as frames, and 0 sends all of them so. Idle connections give their memory back.
    staging_bytes_max: int = within(256 * _MIB, 0, 64 * _GIB)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)
