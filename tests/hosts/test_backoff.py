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

DIALLER = """
import asyncio, socket, subprocess, sys
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.zmq.transport import ZmqTransport

async def until(condition):
    while not condition():
        await asyncio.sleep(0.02)

async def main():
    transport, events = ZmqTransport(asyncio.get_running_loop()), []
    dial = lambda endpoint: transport.dial(Channel.GOSSIP, endpoint, lambda batch: None, events.append)
    stopped = socket.create_server(("127.0.0.1", 0))  # like a stopped process, it never accepts or reads
    stopped_at = f"tcp://127.0.0.1:{stopped.getsockname()[1]}"
    greeting = dial(stopped_at)
    await until(lambda: not greeting.is_host_silent)
    established = dial(transport.listen(Channel.GOSSIP, "tcp://127.0.0.1:0", lambda batch: None).endpoint)
    await until(lambda: any(event.endpoint == established.endpoint for event in events))
    assert not established.is_host_silent
    subprocess.run([sys.argv[1], "add rule ip faults in drop"], check=True)
    dialling = dial(stopped_at)
    established.send_exempt(Envelope(Kind.CORE, "lost"))
    await until(lambda: established.is_host_silent)
    assert dialling.is_host_silent
    await transport.close()

asyncio.run(main())
"""


def test_a_host_is_silent_behind_a_cut_and_not_while_its_process_is_stopped():
    if reason := missing():
        pytest.skip(reason)
    with contextlib.closing(Network(["n1"])) as network:
        subprocess.run(network.on("n1", sys.executable, "-c", DIALLER, program("nft", ROOT)), check=True, timeout=60)


def test_the_backoff_grows_while_packets_are_lost():
    if reason := missing():
        pytest.skip(reason)
    with contextlib.closing(Network(["n1"])) as network:
        subprocess.run(network.on("n1", sys.executable, "-c", SENDER, program("nft", ROOT)), check=True, timeout=60)
