"""TCP's back-off as the kernel reports it, which decides whether a stalled connection is replaced."""

import contextlib
import subprocess
import sys

import pytest

from tools.testing.components import program
from tools.testing.hosts import ROOT, Network, missing

SENDER = """
import socket, subprocess, sys, time
from fdn.transports.zmq.tcp_backoff import backoff_s
server = socket.create_server(("127.0.0.1", 0))
sender = socket.create_connection(server.getsockname())
assert backoff_s(sender.fileno()) == 0
subprocess.run([sys.argv[1], "add rule ip faults in drop"], check=True)
sender.send(b"lost")
while not (first_s := backoff_s(sender.fileno())):
    time.sleep(0.05)
while backoff_s(sender.fileno()) < 1.5 * first_s:
    time.sleep(0.05)
"""


def test_the_backoff_grows_while_packets_are_lost():
    if reason := missing():
        pytest.skip(reason)
    with contextlib.closing(Network(["n1"])) as network:
        subprocess.run(network.on("n1", sys.executable, "-c", SENDER, program("nft", ROOT)), check=True, timeout=60)
