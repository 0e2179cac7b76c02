"""The ZeroMQ listener: a bound ROUTER socket.

A *source* is the routing id of one connection. `_take` passes each received message to the `Intake`, which decodes it.
A message on a *detour*, through shared memory or a further TCP connection, first passes the `DetourIntake`.
`ListenerSender` batches the replies.

Three guards close connections: for not identifying themselves or flooding (`ListenerAdmission`), for too much unread
data, and for a stalled detour. A *tally* counts one connection's received and read bytes
(`fdn.transports.zmq.unread_limit`).
"""

import contextlib
import errno
import logging
import math
import os
import socket as sockets
import stat
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import zmq

from fdn.transports.batch_intake import Intake
from fdn.transports.channel import Channel
from fdn.transports.chunk_window import ChunkWindow
from fdn.transports.compression import COMPRESSED_MARK
from fdn.transports.detours import DETOUR_MARKS
from fdn.transports.endpoint import Endpoint
from fdn.transports.errors import EndpointInUse, EndpointInvalid
from fdn.transports.keys import OTHER_KEY, Keys
from fdn.transports.limits import Limits
from fdn.transports.parcel import Buffer
from fdn.transports.reply_batching import ListenerSender, SendOutcome
from fdn.transports.transport import Receive
from fdn.transports.wire.envelope import Envelope
from fdn.transports.zmq.admission_control import ListenerAdmission
from fdn.transports.zmq.detour_intake import DetourIntake
from fdn.transports.zmq.monitor import Monitor
from fdn.transports.zmq.reactor import Reactor, SocketPump
from fdn.transports.zmq.reply_backlog import ListenerReplyBacklog
from fdn.transports.zmq.sockets import SEND_MORE, make_socket, milliseconds, read_message, send_frame, send_message
from fdn.transports.zmq.tcp_backoff import backoff_s, bound_backoff
from fdn.transports.zmq.tcp_path import leaves_host, sample_window
from fdn.transports.zmq.unread_limit import ConnectionTally, ListenerTallies, Traffic, shut_down_connection
from fdn.transports.zmq.zap import USER_ID, require_curve

if TYPE_CHECKING:
    from fdn.transports.stats import ListenerStats

__all__ = ("ZmqListener",)

logger = logging.getLogger(__name__)
_SENT, _GONE = SendOutcome.SENT, SendOutcome.GONE  # members of an enum are slow to look up
# the longest wait in `close` for libzmq to free the port
_UNBIND_MS_MAX = 200
_KEEPALIVE_S = 5
_LARGE_BYTES = 64 * 1024  # replies from this size count against `answers_bytes_max`; `answers_hwm` bounds smaller ones
_NO_KEY = "it has no key, or hung up"  # the side without a key may be the first to notice the mismatch
_COMPRESSED_WEIGHT = 1000  # a malformed compressed frame costs as much to detect as this many plain ones
_HANDSHAKE_ERRORS = {
    int(zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH): _NO_KEY,
    int(zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC): OTHER_KEY,
}


class ZmqListener:
    """See `fdn.transports.transport.Listener`.

    Raises:
        EndpointInUse: The port or path is taken.
        EndpointInvalid: libzmq or the system will not bind it.
    """

    def __init__(
        self,
        context: "zmq.Context[zmq.Socket[bytes]]",
        reactor: Reactor,
        limits: Limits,
        channel: Channel,
        endpoint: Endpoint,
        receive: Receive,
        on_closed: Callable[["ZmqListener"], None],
        keys: Keys | None = None,
        is_full: Callable[[], bool] = lambda: False,
    ) -> None:
        if endpoint.scheme == "ipc":
            _check_path(endpoint, with_keys=keys is not None)
        self._limits = limits
        self._on_closed = on_closed
        # whether the last `send` failed because its dialler had no connection
        self._gone = False
        self._open = True
        self._socket = make_socket(context, zmq.ROUTER, channel, endpoint, limits)
        self._socket.set(zmq.SNDHWM, limits.answers_hwm)
        if channel.carries_payloads:
            # Clients may limit their receive queues, and then a ping from this side could abort them (see
            # `make_socket`). Only diallers ping. TCP detects a client's dead machine.
            self._socket.set(zmq.HEARTBEAT_IVL, 0)
            self._socket.set(zmq.TCP_KEEPALIVE, 1)
            self._socket.set(zmq.TCP_KEEPALIVE_IDLE, _KEEPALIVE_S)
            self._socket.set(zmq.TCP_KEEPALIVE_INTVL, _KEEPALIVE_S)
            self._socket.set(zmq.TCP_MAXRT, milliseconds(limits.heartbeat_stalled_s))
        # Without it a message to a peer that is gone, or does not read, would vanish silently.
        self._socket.set(zmq.ROUTER_MANDATORY, 1)
        self._keys = keys
        # stays None if `introduction_s` is infinite
        self._admission: ListenerAdmission | None = None
        self._first: zmq.Frame | None = None  # the batch frame of the message that is being received
        self._is_without_credit = not channel.carries_payloads
        # connections closed for flooding, and for too much unread data
        self._floods = self._shut_unread = 0
        self._reply_backlog = ListenerReplyBacklog(limits.answers_bytes_max)
        if keys is not None:
            require_curve(self._socket, keys)
        self._monitor = Monitor(reactor, self._socket, channel, self._on_monitor)
        try:
            _bind(self._socket, endpoint)
            self._endpoint = self._socket.get_string(zmq.LAST_ENDPOINT).rstrip("\0")
            if endpoint.scheme == "ipc" and keys is None:  # only the file's mode keeps other users out
                os.chmod(self._endpoint.removeprefix("ipc://"), 0o600)
        except (zmq.ZMQError, OSError) as error:
            self._unwatch()
            self._socket.close(0)
            if error.errno == errno.EADDRINUSE:
                raise EndpointInUse(str(endpoint)) from error
            reason = f"cannot be bound ({error.strerror}); give an address of this machine"
            raise EndpointInvalid(str(endpoint), reason) from error
        if math.isfinite(limits.introduction_s):
            self._admission = ListenerAdmission(reactor.loop, self._endpoint, limits, self._monitor.catch_up, is_full)
        self._port = Endpoint.parse(self._endpoint).port
        self._tallies = ListenerTallies(self._endpoint, keys is not None, reactor.loop.time)
        self._intake = Intake(self._endpoint, receive, limits, channel.carries_payloads)
        self._detours = DetourIntake(
            self, self._port, limits.unread_bytes_max, self._intake.take, self._hang_up, limits.frame_bytes_max
        )
        self._sender = ListenerSender(reactor.loop, limits, self._write)
        read = self._read if keys is None else self._read_with_key
        read_ahead = self._read_ahead if channel.carries_payloads else None
        self._pump = SocketPump(reactor, self._socket, channel, read, reads_first=True, read_ahead=read_ahead)

    @property
    def endpoint(self) -> str:
        return self._endpoint

    def send(self, source: bytes, envelope: Envelope, takes_chunks: bool = False) -> bool:
        """See `Listener.send`.

        Raises:
            LocalProtocolError: The envelope cannot be encoded, or does not fit into one frame.
        """
        outcome = self._sender.send(source, envelope, takes_chunks) if self._open else SendOutcome.GONE
        self._gone = outcome is _GONE
        return outcome is _SENT

    def flush(self, source: bytes) -> None:
        self._sender.flush(source)

    @property
    def gone(self) -> bool:
        return self._gone

    def admit(self, source: bytes) -> None:
        # only the payload channels have detours
        if not self._is_without_credit:
            self._detours.admitted.add(source)
        if self._admission is not None and self._first is not None:
            self._admission.admit(source, _descriptor(self._first))

    def pace_replies(self, source: bytes) -> None:
        admission, window = self._admission, ChunkWindow()
        # The descriptor is looked up for each sample, because the system reuses that of an ended connection.
        if admission is not None and leaves_host(admission.descriptor(source) or -1):
            self._sender.pace(source, lambda now: sample_window(window, now, admission.descriptor(source) or -1))

    def loses_packets(self, source: bytes) -> bool:
        return self._admission is not None and backoff_s(self._admission.descriptor(source) or -1) > 0

    def release_replies(self, source: bytes) -> None:
        self._sender.release(source)

    def expel(self, source: bytes) -> None:
        self._sender.forget(source)
        self._detours.forget(source)
        if self._admission is not None:
            self._admission.expel(source)

    def count_unexpected(self, source: bytes, messages: int) -> None:
        if (
            self._admission is not None
            and self._first is not None
            and self._admission.count_unexpected(source, messages)
        ):
            where = self._admission.hang_up(_descriptor(self._first))
            self._floods += where != ""  # otherwise the peer has already disconnected
            # log the 1st, 2nd, 4th... time only, because the peer may redial
            if where and self._floods & (self._floods - 1) == 0:
                logger.warning(
                    "closed a connection from %s to %s: it floods this node (%d so far)",
                    where,
                    self._endpoint,
                    self._floods,
                )

    def unread(self, traffic: Traffic) -> tuple[dict[int, int], int]:
        """See `ListenerTallies.measure`. Called by another thread."""
        was_empty, self._pump.was_empty = self._pump.was_empty, False
        return self._tallies.measure(traffic, was_empty)

    def shut(self, descriptor: int) -> str:
        """Shut a connection down for too much unread data, and return the peer's address. Called by another thread."""
        peer_address = shut_down_connection(descriptor, self._port)
        self._shut_unread += peer_address != ""
        return peer_address

    def stats(self) -> "ListenerStats":
        from fdn.transports.stats import ListenerStats

        intake = self._intake
        return ListenerStats(
            batches_received=intake.batches,
            messages_received=intake.messages,
            bytes_received=intake.bytes,
            malformed=intake.malformed,
            oversized=intake.oversized,
            refused_sends=self._sender.refused,
            turned_away=self._shut_unread + (0 if self._admission is None else self._admission.rejected),
        )

    def close(self) -> None:
        """See `Listener.close`. When it returns, the port is free."""
        if not self._open:
            return
        self._sender.close()
        self._detours.close()
        self._open = False
        self._pump.close()
        self._unwatch()
        self._unbind()
        self._socket.close(0)
        self._on_closed(self)

    def _write(self, source: bytes, frame: bytes, attachments: Sequence[Buffer]) -> SendOutcome:
        if (attachments or len(frame) >= _LARGE_BYTES) and not self._has_capacity(source, frame, attachments):
            return SendOutcome.FULL
        try:
            # The first frame fails if the peer is gone or its queue is full; the further frames cannot fail.
            send_frame(self._socket, source, SEND_MORE)
            if attachments:
                send_message(self._socket, frame, attachments)
            else:
                send_frame(self._socket, frame, zmq.NOBLOCK)
        except zmq.ZMQError as error:
            if error.errno not in (errno.EAGAIN, errno.EHOSTUNREACH):
                raise
            return SendOutcome.GONE if error.errno == errno.EHOSTUNREACH else SendOutcome.FULL
        finally:
            self._pump.writable_after_send()
        return SendOutcome.SENT

    def _has_capacity(self, source: bytes, frame: bytes, attachments: Sequence[Buffer]) -> bool:
        size = len(frame) + sum(map(len, attachments))
        return self._admission is None or self._reply_backlog.admits(source, size, self._admission.descriptor(source))

    def _read(self) -> None:
        try:
            source = self._socket.recv(zmq.NOBLOCK)
            frame, attachments, self._first = read_message(self._socket)
        except zmq.Again:
            return
        self._take(source, frame, attachments)

    def _read_with_key(self) -> None:
        try:
            first = self._socket.recv(zmq.NOBLOCK, copy=False)
            frame, attachments, self._first = read_message(self._socket)
        except zmq.Again:
            return
        # Checked each time (0.5 us): a peer may choose its routing id, including that of a departed peer.
        self._take(first.bytes, frame, attachments, bytes.fromhex(str(first.get(USER_ID))))

    def _read_ahead(self) -> Callable[[], None]:
        source = self._socket.recv(zmq.NOBLOCK, copy=False)
        frame, attachments, first = read_message(self._socket)
        key = None if self._keys is None else bytes.fromhex(str(source.get(USER_ID)))

        def take() -> None:
            self._first = first
            self._take(source.bytes, frame, attachments, key)

        return take

    def _take(
        self, source: bytes, frame: bytes | memoryview, attachments: Sequence[memoryview], key: bytes | None = None
    ) -> None:
        """Count a received message, pass it to the detours or the intake, and apply the flood limit."""
        tally = self._tallies.of(source) or self._begin_tally(source)
        tally.on_read(frame, attachments)
        malformed = self._intake.malformed
        if (frame and frame[0] in DETOUR_MARKS) or source in self._detours.groups:
            self._detours.take(source, frame, attachments, key)
        else:
            self._intake.take(source, frame, attachments, key)
        # no credit limits these channels, so every message counts against the flood limit
        if self._is_without_credit:
            self.count_unexpected(source, 1)
        elif self._intake.malformed != malformed:
            is_compressed = len(frame) > 0 and frame[0] == COMPRESSED_MARK
            self.count_unexpected(source, self._intake.malformed - malformed + is_compressed * _COMPRESSED_WEIGHT)
        self._first = None  # or the frame would stay in memory until the next message

    def _hang_up(self, source: bytes) -> None:
        if self._admission is not None:
            self._admission.hang_up(self._admission.descriptor(source))

    def _begin_tally(self, source: bytes) -> ConnectionTally:
        self._monitor.catch_up()  # the descriptor may be reused, with the old connection's end still unreported
        return self._tallies.begin(source, None if self._first is None else _descriptor(self._first))

    def _on_monitor(self, event: int, value: int) -> None:
        """Process an event of the socket monitor. `value` is a descriptor, or the error code of a failed handshake."""
        if event == zmq.EVENT_DISCONNECTED:
            self._tallies.on_ended(value)
        elif event == zmq.EVENT_ACCEPTED:
            bound_backoff(value, self._port, milliseconds(self._limits.heartbeat_stalled_s))
        if self._admission is not None:
            self._admission.on_event(event, value)
        if self._keys is None:
            return
        if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
            reason = _HANDSHAKE_ERRORS.get(value, f"the peer's ZMTP is incompatible (error {value:#x})")
            self._keys.on_refused(self._endpoint, "", reason)
        elif event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
            self._keys.on_refused(self._endpoint, "", _NO_KEY)

    def _unwatch(self) -> None:
        if self._admission is not None:
            self._admission.close()
        self._monitor.close()

    def _unbind(self) -> None:
        # libzmq closes the listening socket later, in its I/O thread. Wait for its event, so that the caller can bind
        # the port again at once. This takes about 100 us; the timeout is for a stuck machine.
        try:
            monitor = self._socket.get_monitor_socket(zmq.EVENT_CLOSED | zmq.EVENT_CLOSE_FAILED)
        except zmq.ZMQError:  # there are too many sockets
            return
        monitor.set(zmq.LINGER, 0)
        if self._endpoint.startswith("ipc://"):
            # libzmq leaves the file behind. Remove it before closing, so that the next listener's file is never
            # removed.
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._endpoint.removeprefix("ipc://"))
        self._socket.unbind(self._endpoint)
        monitor.poll(_UNBIND_MS_MAX)
        self._socket.disable_monitor()
        monitor.close(0)


def _bind(socket: "zmq.Socket[bytes]", endpoint: Endpoint) -> None:
    """Bind a socket. A host name stands for its IPv4 address, or else for its IPv6 address."""
    try:
        socket.bind(str(endpoint))
    except zmq.ZMQError as error:
        # libzmq also takes an interface's name. An interface often gets its IPv4 address after its IPv6 address.
        if error.errno != errno.ENODEV or not endpoint.is_name or _is_interface(endpoint.host):
            raise
        socket.set(zmq.IPV6, 1)
        socket.bind(str(endpoint))


def _is_interface(name: str) -> bool:
    try:
        sockets.if_nametoindex(name)
    except OSError:
        return False
    return True


def _check_path(endpoint: Endpoint, with_keys: bool) -> None:
    """Refuse an unsafe or used ipc path. libzmq would unlink any file there, even another process's socket."""
    path = endpoint.host
    if path.startswith("@") and not with_keys:
        raise EndpointInvalid(
            str(endpoint), "an abstract name has no permissions, and any user could connect; give a path, or use keys"
        )
    try:
        mode = os.stat(path).st_mode
    except OSError:
        return  # nothing there; if the directory is missing, bind says so
    if not stat.S_ISSOCK(mode):
        raise EndpointInvalid(str(endpoint), "the path exists and is not a socket; choose another, or remove the file")
    with sockets.socket(sockets.AF_UNIX, sockets.SOCK_STREAM | sockets.SOCK_NONBLOCK) as probe:
        if probe.connect_ex(path) in (0, errno.EAGAIN):  # EAGAIN: a listener exists, and its backlog is full
            raise EndpointInUse(str(endpoint))


def _descriptor(frame: zmq.Frame) -> int | None:
    """Return the descriptor of a message's connection. libzmq reports none for a peer with ZMTP 2 or older."""
    try:
        return int(frame.get(zmq.SRCFD))
    except zmq.ZMQError:
        return None
