"""A socket of ours that nobody reads is flooded until its queue is full, then the connection breaks. It must live.

That is what a busy handler and the death of its caller come to, or a slow client and the death of its node.

    python -m tests.integration.transports.full_and_broken dialled|bound|client CHANNEL
"""

import socket
import struct
import sys
import time

import zmq

from fdn.client.client_sockets import _ChannelSocket
from fdn.transports.channel import Channel
from fdn.transports.endpoint import Endpoint
from fdn.transports.limits import Limits
from fdn.transports.zmq.sockets import make_socket

_GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01NULL" + bytes(48)
_PING = b"\x04\x07\x04PING\0\x64"
_HEARTBEATS_S = 1.2  # of one a second; less could only hide the fault


def ready(kind: bytes) -> bytes:
    command = b"\x05READY\x0bSocket-Type" + struct.pack(">I", len(kind)) + kind
    return bytes((4, len(command))) + command


def break_off(peer: socket.socket, pings: bool) -> None:
    """Send more than any queue holds, and go like a killed process."""
    for _ in range(300):
        peer.sendall(b"\0\x05hello" * 10 + _PING * pings)
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    peer.close()


def main(what: str, channel: str) -> None:
    with zmq.Context() as context, socket.create_server(("127.0.0.1", 0)) as server:
        endpoint = f"tcp://127.0.0.1:{server.getsockname()[1]}"
        if what == "client":
            ours = _ChannelSocket(context, channel, endpoint, None).socket
            ours.disable_monitor()
        else:
            kind = zmq.ROUTER if what == "bound" else zmq.DEALER
            ours = make_socket(context, kind, Channel(channel), Endpoint.parse(endpoint), Limits())
        monitor = ours.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED, "inproc://greeted")
        if what == "bound":
            peer = socket.create_connection(("127.0.0.1", ours.bind_to_random_port("tcp://127.0.0.1")))
        else:
            ours.connect(endpoint)
            peer, _ = server.accept()
        peer.sendall(_GREETING + ready(b"DEALER" if what == "bound" else b"ROUTER"))
        monitor.recv_multipart()
        # A listener sends no pings where clients may have full queues.
        break_off(peer, pings=what != "client" or channel == "coordination")
        time.sleep(_HEARTBEATS_S)
        while ours.poll(100):
            ours.recv_multipart()
        ours.disable_monitor()
        monitor.close()
        ours.close()
    print("lives")


if __name__ == "__main__":
    main(*sys.argv[1:])
