"""The baseline B0: fdn's codec over one FIFO connection per pair, as in a cluster without channels.

Two bare DEALER sockets carry all traffic. A coordination round trip therefore waits behind earlier bulk objects, and
behind a consumer that does not read (head-of-line blocking). Everything else favours the baseline: one thread per
process, blocking polls, no event loop, and zero-copy frames for objects. Each sender has one object in flight at a
time, as fdn's senders do.
"""

import time
from typing import Any, Final

import msgspec
import zmq

from fdn.bench.metronome import Metronome
from fdn.bench.worker import serve_commands
from fdn.transports.wire.batch import decode_batch, encode_batch
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("receiver", "sender")

_LINGER_MS: Final = 0
_REPLY_TIMEOUT_S: Final = 10.0
_BULK, _STUCK, _BLOCK, _PING, _END = "bench.bulk", "bench.stuck", "bench.block", "fdn.node.ping", "bench.end"


def receiver(endpoint: str) -> None:
    """Bind, and serve one round for each command."""
    context = zmq.Context()
    dealer = context.socket(zmq.DEALER)
    dealer.linger = _LINGER_MS
    dealer.bind(endpoint)

    def serve(command: dict[str, Any]) -> dict[str, Any]:
        bytes_ = count = 0
        # Whether the consumer has blocked in this round. Only the first message blocks it, for the seconds in its body.
        begun = False
        while True:
            batch, *attachments = dealer.recv_multipart(copy=False)
            for envelope in decode_batch(batch.buffer)[0]:
                if envelope.kind == Kind.CALL:
                    dealer.send(encode_batch([Envelope(Kind.REPLY, "", envelope.id)]))
                elif envelope.to == _END:
                    return {"received": count, "bytes": bytes_}
                else:
                    if envelope.to != _BULK and not begun:
                        begun = True
                        _block_consumer(msgspec.msgpack.decode(envelope.body, type=float), busy=envelope.to == _BLOCK)
                    bytes_ += sum(len(attachment) for attachment in attachments)
                    count += 1
                    dealer.send(encode_batch([Envelope(Kind.ACK, "", envelope.id)]))

    serve_commands({"endpoint": dealer.getsockopt_string(zmq.LAST_ENDPOINT)}, serve)
    context.destroy(_LINGER_MS)


def sender(endpoint: str) -> None:
    """Connect, and run rounds on the controller's commands, which are those of `fdn.bench.mixed_nodes`."""
    context = zmq.Context()
    dealer = context.socket(zmq.DEALER)
    dealer.linger = _LINGER_MS
    dealer.connect(endpoint)

    def execute(command: dict[str, Any]) -> dict[str, Any]:
        with Metronome(command["rate"], command["seconds"]) as metronome:
            return _Round(dealer, metronome, **command).run()

    serve_commands({}, execute)
    context.destroy(_LINGER_MS)


class _Round:
    """The sender's state in one round: pings that await a reply, unacknowledged objects, and measured latencies.

    `order` names the load, and `senders` is the window of unacknowledged objects.
    """

    def __init__(
        self,
        dealer: "zmq.Socket[bytes]",
        metronome: Metronome,
        order: str,
        rate: float,
        seconds: float,
        senders: int = 1,
        size: int = 1024 * 1024,
    ) -> None:
        self._dealer = dealer
        self._metronome = metronome
        # The target of the objects; empty in an idle round, which sends none.
        self._to = {"saturated": _BULK, "reader_stopped": _STUCK, "loop_blocked": _BLOCK}.get(order, "")
        self._seconds = seconds
        self._window = 1 if order == "loop_blocked" else senders
        self._data = bytes(size)
        # The due time of each unanswered ping, by request id.
        self._due: dict[int, float] = {}
        # The due time and the latency of each ping, in seconds.
        self._round_trips: list[tuple[float, float]] = []
        self._sent = self._acknowledged = 0
        self._first_id = self._next_id = time.monotonic_ns()  # late replies from an earlier round then match no request

    def run(self) -> dict[str, Any]:
        poller = zmq.Poller()
        poller.register(self._dealer, zmq.POLLIN)
        poller.register(self._metronome.fileno(), zmq.POLLIN)
        started_at = self._metronome.begins_at
        time.sleep(max(0.0, started_at - time.monotonic()))  # bytes sent before the start would inflate the rate
        ends_at = started_at + self._seconds
        give_up_at = ends_at + _REPLY_TIMEOUT_S
        ticking, last_at = True, started_at
        while (ticking or self._due or self._acknowledged < self._sent) and time.monotonic() < give_up_at:
            while self._to and self._sent - self._acknowledged < self._window and self._should_send(ends_at):
                self._send_object(max(0.0, ends_at - time.monotonic()))
            # The timeout, in milliseconds, lets the loop notice `give_up_at`.
            ready = dict(poller.poll(100))
            if self._metronome.fileno() in ready:
                ticking = self._on_ticks()
                if not ticking:
                    poller.unregister(self._metronome.fileno())
            if self._dealer in ready:
                self._on_readable()
                last_at = time.monotonic()
        self._dealer.send(encode_batch([Envelope(Kind.CAST, _END)]))
        unanswered = len(self._due)
        # An unanswered ping counts with the time that it has waited so far.
        self._round_trips += [(due_at, time.monotonic() - due_at) for due_at in self._due.values()]
        result: dict[str, Any] = {"round_trips": self._round_trips, "unanswered": unanswered, "sent": self._sent}
        if self._to == _BULK:
            bytes_ = self._acknowledged * len(self._data)
            result |= {"received": self._acknowledged, "bulk_mb_s": bytes_ / (last_at - started_at) / 1e6}
        return result

    def _should_send(self, ends_at: float) -> bool:
        return self._sent == 0 or time.monotonic() < ends_at  # at least one object, even if the round is over

    def _send_object(self, hold_s: float) -> None:
        self._next_id += 1
        self._sent += 1
        body = msgspec.Raw(msgspec.msgpack.encode(hold_s))
        batch = encode_batch([Envelope(Kind.CAST, self._to, self._next_id, 0, None, body)])
        self._dealer.send_multipart([batch, self._data], copy=False)

    def _on_ticks(self) -> bool:
        """Send one ping for each new tick. Return whether more ticks will come."""
        ticks = self._metronome.read()
        for due_at in ticks or ():
            self._next_id += 1
            self._due[self._next_id] = due_at
            self._dealer.send(encode_batch([Envelope(Kind.CALL, _PING, self._next_id)]))
        return ticks is not None

    def _on_readable(self) -> None:
        while self._dealer.poll(0):
            for envelope in decode_batch(self._dealer.recv())[0]:
                if envelope.kind == Kind.REPLY:
                    due_at = self._due.pop(envelope.id, None)
                    if due_at is not None:
                        self._round_trips.append((due_at, time.monotonic() - due_at))
                # An ACK of an object of this round.
                elif envelope.id >= self._first_id:
                    self._acknowledged += 1


def _block_consumer(seconds: float, *, busy: bool) -> None:
    """Keep the consumer from reading for `seconds`: by sleeping, or by computing if `busy`."""
    ends_at = time.monotonic() + seconds
    if not busy:
        time.sleep(seconds)
    while time.monotonic() < ends_at:
        pass
