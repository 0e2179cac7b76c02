"""What messages may take and how they are treated: `data`, `calls`, `events`, `delivery`, `blobs`, `shared`."""

import dataclasses
from typing import ClassVar, Final

from fdn.errors import ConfigError
from fdn.settings.checking import check_section
from fdn.settings.fields import one_of, within

__all__ = ("BlobSettings", "CallSettings", "DataSettings", "DeliverySettings", "EventSettings", "SharedSettings")

_KIB: Final = 1024
_MIB: Final = 1024 * _KIB
_GIB: Final = 1024 * _MIB


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DataSettings:
    """`data`: the plane on the user's event loop, which carries calls, casts and events."""

    KEY: ClassVar[str] = "data"

    # Messages that one peer may have sent and we not yet handled. Higher rides out longer pauses of a handler, and
    # lets more work wait here when it could run elsewhere.
    credit_messages: int = within(8192, 16, 10_000_000)

    # The same in bytes: the memory that one peer may fill here. Multiply by the number of peers for the worst case.
    credit_bytes: int = within(8 * _MIB, 64 * _KIB, 4 * _GIB)

    # Connections (lanes) side by side to each peer, at most. More carry one key's messages past another's large ones
    # and fill long fat networks; each costs two descriptors and a credit window at both ends, and messages without a
    # key are no longer ordered among each other.
    parallelism: int = within(1, 1, 64)

    # What a send does when the queue to its node is full, because that node grants no credit or the network is slow:
    # wait (for the deadline at most) or refuse with Overloaded, at once, so that whoever sends can do something else.
    when_full: str = one_of("wait", "refuse")

    # Whether batches from 1 KiB are compressed (zlib, level 1) where they shrink. One core does about 150 MB/s, so it
    # pays on networks below 1 Gbit/s, and only costs on faster ones.
    compression: str = one_of("off", "on")

    # What adapts to what is seen of each link: `on` sends less ahead than the credit allows while that would only wait
    # longer at the other side, and smaller batches over slow networks; `lanes` also uses fewer than `parallelism` lanes
    # while they do not pay; `off` measures only. At idle none of them changes anything.
    adapt: str = one_of("on", "lanes", "off")

    # Seconds of work that may be under way to a peer which is the bottleneck. Lower keeps more of it here, where it can
    # be overtaken, expire or go elsewhere; below the pauses of its handlers it lets them run dry.
    backlog_s: float = within(0.25, 0.005, 60.0)

    # Seconds without a beat of the user's loop after which its lag is gossiped and callers avoid this node. Lower
    # steers calls away sooner; below a handler's ordinary pauses it makes traffic flutter.
    stall_warn_s: float = within(0.5, 0.05, 3600.0)

    # Seconds after which the node is alive but not reachable: its registrations drain, its sessions are not renewed.
    # Lower frees its work sooner; a long garbage collection or import must still fit.
    stall_max_s: float = within(15.0, 0.1, 86400.0)

    # Seconds between beats. Lower notices a stall sooner, and wakes an idle loop more often.
    beat_interval_s: float = within(0.25, 0.01, 60.0)

    # What an idle node does: sleep until something comes, or ask its sockets again and again for a moment after each
    # message. `spin` answers sooner, and takes a core of its own while there is traffic.
    latency: str = one_of("sleep", "spin")

    # Seconds that `latency = "spin"` goes on after a message. Higher catches rarer ones, at the price of a busy core.
    spin_s: float = within(0.001, 0.00001, 1.0)

    # Messages that a sending task may queue before it gives the loop a turn, even while there is room. Higher favours
    # throughput of one sender, lower the latency of everything else on the loop.
    sends_per_pass_max: int = within(512, 1, 65536)

    # Bytes of one message's body: a GiB, and what is around it. Higher passes larger objects whole, and lets one of
    # them take as much memory here.
    body_bytes_max: int = within(1 * _GIB + 1 * _MIB, 1 * _KIB, 64 * _GIB)

    # Bytes of a body that goes in one frame: to and from clients, and peers that take nothing in pieces. The same on
    # every node, or those that send more lose their links.
    frame_bytes_max: int = within(16 * _MIB, 128 * _KIB, 1 * _GIB)

    # Bodies with a part above this go in pieces of this size, between which everything else passes. Lower lets urgent
    # messages pass sooner; higher carries more a second.
    chunk_bytes: int = within(1 * _MIB, 64 * _KIB, 16 * _MIB)

    # Bytes of large messages that one peer may have begun, or we not yet taken up; one more than this still passes.
    # Higher lets it run further ahead of slow handlers, in our memory.
    bulk_window_bytes: int = within(64 * _MIB, 1 * _MIB, 64 * _GIB)

    # The same of all peers together. Past it a large message is refused, and its sender hears Overloaded.
    assembly_bytes_max: int = within(2 * _GIB, 1 * _MIB, 256 * _GIB)

    # Bytes a second that large messages take of one connection; 0 sets no pace. Below what the network carries, it
    # leaves time between the pieces for everything else on the machine.
    bulk_bytes_per_s: float = within(0.0, 0.0, 1e12)

    # How much the I/O threads of this plane yield to everything else where processors are short, those of coordination
    # above all: their nice value (Linux). Higher keeps heartbeats on time beside saturated data, and carries less.
    io_nice: int = within(0, 0, 19)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)
        for lower, upper in (("beat_interval_s", "stall_warn_s"), ("stall_warn_s", "stall_max_s")):
            if getattr(self, lower) >= getattr(self, upper):
                raise ConfigError(
                    f"data.{lower} = {getattr(self, lower):g} is not below data.{upper} = {getattr(self, upper):g}",
                    hint=f"raise data.{upper}, or lower data.{lower}",
                    key=f"data.{lower}",
                )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CallSettings:
    """`calls`: requests that wait for an answer, and the services that answer."""

    KEY: ClassVar[str] = "calls"

    # Seconds that a call may take when its caller set no deadline. Higher waits longer for a node that will never
    # answer; there is no way to wait for ever.
    timeout_s: float = within(5.0, 0.001, 86400.0)

    # Calls of this node that may await an answer at once. Higher lets more wait, in memory; past it `call` raises
    # Overloaded.
    in_flight_max: int = within(65536, 1, 10_000_000)

    # Calls and casts of one client that this node may have under way. Higher lets one client take more of its time and
    # memory from the others; past it calls hear Overloaded, and casts are dropped and counted.
    client_calls_max: int = within(16384, 1, 10_000_000)

    # Worker tasks of a service that does not say itself. Higher overlaps more waiting; it adds no CPU.
    concurrency: int = within(64, 1, 65536)

    # Requests that wait for a free worker of one service. Higher queues longer before callers hear Overloaded, and
    # they then wait for answers that come too late.
    mailbox_max: int = within(65536, 1, 10_000_000)

    # Items of one stream that may wait at its reader. Higher lets a producer run further ahead of a slow reader.
    stream_window_items: int = within(1024, 1, 1_000_000)

    # The same in bytes; one item more than this still passes. A node's open streams may hold so much each.
    stream_window_bytes: int = within(1 * _MIB, 1 * _KIB, 1 * _GIB)

    # Names that clients of this node may serve in all. All travel in one record to every member.
    client_services_max: int = within(1024, 1, 100_000)

    # Calls of one name that may be under way at this node's clients at once, and as many that wait.
    client_service_calls_max: int = within(1024, 1, 1_000_000)

    # Further attempts, on other nodes where there are any, of calls that surely were not carried out. Each multiplies
    # the load at the worst moment, so the default is none, and all of them together are at most a fifth of the calls.
    # A policy (`services.NAME`) says it for one service, and also repeats what is marked as idempotent.
    retries: int = within(0, 0, 16)

    # Encoded bytes of all answers that one `ask_all` accepts. An answer that does not fit is reported as `too_large`.
    ask_all_bytes_max: int = within(16 * _MIB, 1 * _KIB, 1 * _GIB)

    # Members that one `ask_all` asks at once. Higher finishes sooner in a large cluster, and makes larger bursts.
    ask_all_concurrency: int = within(64, 1, 1024)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EventSettings:
    """`events`: publish and subscribe."""

    KEY: ClassVar[str] = "events"

    # Connections (lanes) side by side to each peer, at most; as `data.parallelism`.
    parallelism: int = within(1, 1, 64)

    # Whether batches are compressed; as `data.compression`.
    compression: str = one_of("off", "on")

    # Events that wait in one subscription which does not say itself. Higher rides out longer pauses of its reader;
    # past it the subscription's policy decides.
    queue_max: int = within(8192, 1, 10_000_000)

    # The same in bytes of payload.
    queue_bytes_max: int = within(16 * _MIB, 1 * _KIB, 4 * _GIB)

    # Subscriptions of this node, those of its clients included. All their patterns travel in one record to every
    # member: prefer few wide ones.
    subscriptions_max: int = within(1024, 1, 100_000)

    # Subscriptions of one client, and as many names that it may serve. Higher lets one client leave fewer to others.
    client_subscriptions_max: int = within(256, 1, 100_000)

    # Seconds that subscribing waits for the members to confirm that they know. Higher waits longer for one that is
    # busy or cannot be reached, before it is named as unaware.
    subscribe_timeout_s: float = within(2.0, 0.01, 3600.0)

    # Where `topology` is one of few links: nodes that a publisher connects to for an event, and that subscribing asks.
    # Events for more nodes go along trees instead, and pass through every member. Higher is faster for mid-sized
    # audiences, and opens more connections.
    direct_max: int = within(32, 0, 100_000)

    # Seconds that an event which came along a tree waits for an earlier one of its publisher. Higher loses fewer while
    # a tree mends, and holds up those behind a lost one for longer.
    gap_s: float = within(2.0, 0.01, 60.0)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class BlobSettings:
    """`blobs`: large objects that are held here and fetched in pieces."""

    KEY: ClassVar[str] = "blobs"

    # Bytes of a piece of the blobs that are made here. Higher costs less a byte; lower finds a bad piece sooner, and
    # loses less when a link is cut.
    piece_bytes: int = within(1 * _MIB, 64 * _KIB, 8 * _MIB)

    # Pieces that one transfer asks for ahead. So many are in memory at each end; higher fills a longer path.
    window_pieces: int = within(8, 1, 256)

    # Seconds that one request for a piece may take before the next holder is asked.
    piece_timeout_s: float = within(10.0, 0.01, 3600.0)

    # Seconds without a piece after which a transfer gives up. Higher bridges a longer cut of the network.
    patience_s: float = within(60.0, 0.0, 86400.0)

    # Blobs that this node holds at once; past it making one raises Overloaded.
    held_max: int = within(1024, 1, 1_000_000)

    # Bytes of those that lie in memory rather than in files.
    memory_bytes_max: int = within(1 * _GIB, 0, 1024 * _GIB)

    # Largest blob that is read into memory at once; larger ones are saved, or taken piece by piece.
    read_bytes_max: int = within(1 * _GIB, 0, 1024 * _GIB)

    # Where blobs made of iterables are kept, in files without a name; empty takes the system's folder for temporary
    # files, which on some systems lies in memory.
    spool_dir: str = ""

    def __post_init__(self) -> None:
        check_section(self, self.KEY)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DeliverySettings:
    """`delivery`: messages that are acknowledged. Those that are sent at most once, the default, cost none of it."""

    KEY: ClassVar[str] = "delivery"

    # Copies of messages, one for each node, that this node keeps because they are not acknowledged yet. Higher rides
    # out a longer absence of a receiver, and loses more should this node die; past it `when_full` decides.
    buffer_max: int = within(8192, 1, 10_000_000)

    # The same in bytes of payload, a payload counted once for each node that it goes to.
    buffer_bytes_max: int = within(16 * _MIB, 1 * _KIB, 4 * _GIB)

    # Copies that this node keeps between their ACK and their HANDLED. Past this limit the oldest copies for the slowest
    # receiver are dropped, logged and counted; their messages are lost if that receiver dies.
    unhandled_max: int = within(65536, 1, 10_000_000)

    # Payload bytes of the copies that this node keeps between their ACK and their HANDLED.
    unhandled_bytes_max: int = within(64 * _MIB, 1 * _KIB, 4 * _GIB)

    # Seconds that an acknowledged, unhandled message waits for a new member when its group or service has none left.
    member_wait_s: float = within(60.0, 0.0, 86_400.0)

    # Receivers that one copy goes to, one after the other, before it is given up. This limit stops a message that
    # crashes every receiver.
    receivers_max: int = within(16, 1, 1000)

    # What a publisher that meets a full buffer gets, when it does not say itself: it waits, or Overloaded.
    when_full: str = one_of("wait", "refuse")

    # Seconds before a message that is not acknowledged is sent again the first time, half of it by chance; longer where
    # acknowledgements take longer. It doubles with each time. Lower repairs a loss sooner, and sends more for nothing
    # to a receiver that is merely busy.
    retransmit_min_s: float = within(0.25, 0.01, 60.0)

    # Seconds that this pause never passes.
    retransmit_max_s: float = within(5.0, 0.01, 600.0)

    # Messages from one node, past the first that is missing, that are taken here. Higher lets more pass one that
    # finds no room; costs a number each.
    window_max: int = within(8192, 16, 1_000_000)

    # Messages that may wait here for one before them (of their key, or by their cause). Past it they are dropped, and
    # sent again by their sender.
    held_max: int = within(4096, 1, 1_000_000)

    # Seconds that a message with `causal=` waits for what comes before it. Higher keeps the order over longer losses;
    # past it the message is handed over regardless.
    held_max_s: float = within(5.0, 0.01, 3600.0)

    # Streams of senders that are remembered, so that what they send again is known. Past it the one that was silent for
    # longest is forgotten.
    streams_max: int = within(4096, 1, 1_000_000)

    # Messages of one origin that are remembered for `effectively_once`. Higher recognises a message that comes again
    # after a longer time; each costs some 100 bytes.
    dedup_window: int = within(8192, 1, 10_000_000)

    # Origins (nodes, and clients that publish so) that are remembered for it. Multiply for the worst case.
    dedup_origins_max: int = within(256, 1, 1_000_000)

    # Labels of `causal=` whose past is remembered.
    causal_labels_max: int = within(1024, 1, 1_000_000)

    # What one message may name as its past. Higher keeps the order among more nodes; it travels with every message
    # that has the label, some 60 bytes each.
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


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SharedSettings:
    """`shared`: memory that the nodes of one host share, through /dev/shm."""

    KEY: ClassVar[str] = "shared"

    # Whether nodes of this host and user pass arrays and buffers in shared memory as handles. Without, and on systems
    # without /dev/shm, they go as frames.
    enabled: bool = True

    # Bytes of shared memory that this node may have made and not given back. Past it, and where /dev/shm is full, users
    # get memory of the process's own, which goes as frames.
    bytes_max: int = within(4 * _GIB, 0, 1024 * _GIB)

    # Segments that this node has made, or mapped, at once; each costs two descriptors. Past it what comes is copied.
    segments_max: int = within(256, 0, 100_000)

    # Bytes that are kept to be used again: pages that were used before cost nothing to have.
    spare_bytes_max: int = within(128 * _MIB, 0, 64 * _GIB)

    # Seconds between two looks for what killed processes have left in /dev/shm; there is one at each start, too.
    sweep_interval_s: float = within(60.0, 0.1, 86400.0)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)
