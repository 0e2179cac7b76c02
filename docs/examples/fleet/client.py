"""A plain ZeroMQ client. It knows one address, and has no timeout and no retry."""

import contextlib
import itertools
import sys
import time

import zmq

socket = zmq.Context().socket(zmq.REQ)
socket.connect(sys.argv[1])
with contextlib.suppress(KeyboardInterrupt):
    for number in itertools.count(1):
        socket.send_string(f"hello {number}")
        print(socket.recv_string())
        time.sleep(0.5)
socket.close(linger=0)
