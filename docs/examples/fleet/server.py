"""A plain ZeroMQ server. It returns each request in capitals."""

import contextlib
import sys

import zmq

socket = zmq.Context().socket(zmq.REP)
socket.bind(sys.argv[1])
with contextlib.suppress(KeyboardInterrupt):
    while True:
        socket.send_string(f"{socket.recv_string().upper()}, from Python")
