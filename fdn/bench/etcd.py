"""Runs an etcd cluster of three or five members for a comparison benchmark, if etcd is installed.

The client speaks gRPC over one persistent connection. It is written from the specifications (RFC 9113, RFC 7541, gRPC
over HTTP/2), so that no library's overhead counts against etcd.
"""

import contextlib
import shutil
import socket
import struct
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from fdn.bench.round_statistics import latency
from fdn.bench.worker import serve_commands
from fdn.errors import Error
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port

__all__ = ("GrpcConnection", "cluster", "decode_fields", "put_request", "skip_reason", "varint", "writer")

_HOST: Final = "127.0.0.1"
_START_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.05
_PUT: Final = "/etcdserverpb.KV/Put"
_STATUS: Final = "/etcdserverpb.Maintenance/Status"
# HTTP/2 frame types, and below them frame flags (RFC 9113, section 6).
_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GOAWAY, _WINDOW = 0, 1, 3, 4, 6, 7, 8
_END_STREAM, _END_HEADERS, _ACK = 1, 4, 1
_WINDOW_BYTES: Final = 1 << 20


def skip_reason() -> str:
    """Return the reason why etcd cannot be measured on this machine, or "" if it can."""
    return "" if shutil.which("etcd") else "not installed: etcd (Debian: etcd-server)"


@contextlib.contextmanager
def cluster(folder: Path, members: int) -> Iterator[int]:
    """Run an etcd cluster with default settings and its data in `folder`. Yield the leader's client port.

    Raises:
        Error: The cluster elects no leader in time. The message has the end of the first member's log.
    """
    with contextlib.ExitStack() as stack:
        # Two ports for each member: the even index is for peers, and the odd one for clients.
        ports = [free_port() for _ in range(2 * members)]
        peers = {f"m{number}": f"http://{_HOST}:{ports[2 * number]}" for number in range(members)}
        initial_cluster = ",".join(f"{name}={url}" for name, url in peers.items())
        for number, (name, url) in enumerate(peers.items()):
            client = f"http://{_HOST}:{ports[2 * number + 1]}"
            command = ["etcd", "--name", name, "--data-dir", str(folder / name), "--initial-cluster", initial_cluster]
            command += ["--listen-peer-urls", url, "--initial-advertise-peer-urls", url]
            command += ["--listen-client-urls", client, "--advertise-client-urls", client]
            stack.enter_context(launch(command, log=folder / f"{name}.log"))
        yield _await_leader(ports[1::2], folder / "m0.log")


def _await_leader(client_ports: list[int], log: Path) -> int:
    """Return the leader's client port, once the members have elected one."""
    give_up_at = time.monotonic() + _START_TIMEOUT_S
    while True:
        for port in client_ports:
            with contextlib.suppress(OSError, Error), GrpcConnection(port) as connection:
                if connection.is_leader():
                    return port
        if time.monotonic() > give_up_at:
            end = log.read_text(encoding="utf-8", errors="replace")[-2000:]
            raise Error(f"etcd did not elect a leader within {_START_TIMEOUT_S:g} s; its log ends with\n{end}")
        time.sleep(_POLL_S)


def writer(port: int) -> None:
    """In a worker: write to etcd on the controller's commands."""
    with GrpcConnection(port) as connection:
        work: dict[str, Callable[..., dict[str, Any]]] = {
            "latency": connection.put_sequentially,
            "many": connection.put_concurrently,
        }
        serve_commands({}, lambda command: work[command.pop("order")](**command))


class GrpcConnection:
    """A minimal blocking gRPC client: one HTTP/2 connection with any number of concurrent calls."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection((_HOST, port), 5.0)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._received = bytearray()
        # The last stream id used; the first call makes it 1.
        self._stream = -1
        self._consumed = 0
        self._authority = f"{_HOST}:{port}"
        # The encoded headers, by path.
        self._headers: dict[str, bytes] = {}
        self._messages: dict[int, bytes] = {}  # the reply bytes so far of each unfinished call, by stream id
        # Send the connection preface, and enlarge the flow-control windows of each stream and of the connection.
        # Setting 4 is SETTINGS_INITIAL_WINDOW_SIZE.
        settings = struct.pack(">HI", 4, _WINDOW_BYTES)
        grant = struct.pack(">I", _WINDOW_BYTES)
        self._socket.sendall(
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(_SETTINGS, 0, 0, settings) + _frame(_WINDOW, 0, 0, grant)
        )

    def __enter__(self) -> "GrpcConnection":
        return self

    def __exit__(self, *exception: object) -> None:
        self._socket.close()

    def is_leader(self) -> bool:
        """Return whether the connected etcd member is the leader."""
        self.call(_STATUS, b"")
        reply = self.next_reply()[1]
        fields = decode_fields(reply)
        # In a StatusResponse, field 4 is the leader's id. Field 1 is the header, whose field 2 is this member's id.
        return bool(fields.get(4)) and fields[4] == decode_fields(fields[1])[2]

    def put_sequentially(self, size: int, seconds: float) -> dict[str, Any]:
        """Put values one after the other for `seconds`, and return the latencies."""
        value, durations_s, clock = bytes(size), list[float](), time.perf_counter
        ends_at = clock() + seconds
        while (started := clock()) < ends_at:
            self.call(_PUT, put_request(f"bench/{len(durations_s) % 1000}", value))
            self.next_reply()
            durations_s.append(clock() - started)
        return latency(durations_s)

    def put_concurrently(self, size: int, seconds: float, in_flight: int) -> dict[str, Any]:
        """Keep `in_flight` puts in flight for `seconds`, and return their number and the elapsed time."""
        value, done, clock = bytes(size), 0, time.perf_counter
        started = clock()
        for number in range(in_flight):
            self.call(_PUT, put_request(f"bench/{number}", value))
        while clock() - started < seconds:
            self.next_reply()
            self.call(_PUT, put_request(f"bench/{done % in_flight}", value))
            done += 1
        elapsed_s = clock() - started
        for _ in range(in_flight):
            self.next_reply()
        return {"writes": done, "elapsed_s": elapsed_s}

    def call(self, path: str, message: bytes) -> int:
        """Start a call without waiting, and return its HTTP/2 stream id."""
        # A client's HTTP/2 stream ids are odd.
        self._stream += 2
        headers = self._headers.get(path)
        if headers is None:
            headers = self._headers[path] = _headers(path, self._authority)
        # gRPC's prefix: 0 for no compression, and four bytes of length.
        body = b"\0" + struct.pack(">I", len(message)) + message
        self._socket.sendall(
            _frame(_HEADERS, _END_HEADERS, self._stream, headers) + _frame(_DATA, _END_STREAM, self._stream, body)
        )
        return self._stream

    def next_reply(self) -> tuple[int, bytes]:
        """Block until any call has its complete reply. Return the call's stream id and the reply message."""
        while True:
            kind, flags, stream, payload = self._read_frame()
            if kind == _DATA:
                self._messages[stream] = self._messages.get(stream, b"") + payload
                self._consumed += len(payload)
                # `_consumed` counts the bytes not yet returned to the connection's flow-control window.
                if self._consumed > _WINDOW_BYTES // 2:
                    self._socket.sendall(_frame(_WINDOW, 0, 0, struct.pack(">I", self._consumed)))
                    self._consumed = 0
            elif kind == _PING and not flags & _ACK:
                self._socket.sendall(_frame(_PING, _ACK, 0, payload))
            elif kind == _SETTINGS and not flags & _ACK:
                self._socket.sendall(_frame(_SETTINGS, _ACK, 0, b""))
            elif kind in (_RESET, _GOAWAY):
                raise Error(f"etcd ended the call, or the connection: {payload!r}")
            if kind == _HEADERS and flags & _END_STREAM:
                # Skip gRPC's prefix: a compression flag, and four bytes of length.
                return stream, self._messages.pop(stream, b"")[5:]

    def _read_frame(self) -> tuple[int, int, int, bytes]:
        # A frame header: three bytes of length, the type, the flags, and four bytes of stream id.
        head = self._read_exactly(9)
        length, kind, flags = int.from_bytes(head[:3], "big"), head[3], head[4]
        return kind, flags, int.from_bytes(head[5:9], "big"), self._read_exactly(length)

    def _read_exactly(self, count: int) -> bytes:
        while len(self._received) < count:
            data = self._socket.recv(65536)
            if not data:
                raise Error("etcd closed the connection")
            self._received += data
        taken = bytes(self._received[:count])
        del self._received[:count]
        return taken


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + payload


def _headers(path: str, authority: str) -> bytes:
    """Encode a call's headers as HPACK literals without indexing, so that neither end keeps a table."""
    fields = {":method": "POST", ":scheme": "http", ":path": path, ":authority": authority}
    fields |= {"te": "trailers", "content-type": "application/grpc"}
    return b"".join(
        b"\0" + bytes((len(name),)) + name.encode() + bytes((len(value),)) + value.encode()
        for name, value in fields.items()
    )


def put_request(key: str, value: bytes) -> bytes:
    """Encode a PutRequest: field 1 is the key, and field 2 the value."""
    return b"\x0a" + varint(len(key)) + key.encode() + b"\x12" + varint(len(value)) + value


def varint(number: int) -> bytes:
    """Encode a protobuf varint: seven bits per byte, least significant first."""
    packed = bytearray()
    while number > 127:
        packed.append(number & 127 | 128)
        number >>= 7
    return bytes((*packed, number))


def decode_fields(message: bytes) -> dict[int, Any]:
    """Decode a protobuf message of varint and length-delimited fields into a dict by field number."""
    found: dict[int, Any] = {}
    at = 0

    def number() -> int:
        nonlocal at
        value = shift = 0
        while True:
            byte = message[at]
            at += 1
            value |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    while at < len(message):
        tag = number()
        # A tag's low three bits are the wire type, of which 2 is length-delimited. The other bits are the field number.
        if tag & 7 == 2:
            length = number()
            found[tag >> 3] = message[at : at + length]
            at += length
        else:
            found[tag >> 3] = number()
    return found
