"""Discovery by broadcast on a host whose routes do not lead to the wanted network."""

import contextlib
import subprocess
import sys

import pytest

from tools.testing.hosts import Network, missing

MEMBERS = """
import asyncio, random
from fdn.discovery.gossip import MulticastDiscovery
from fdn.discovery.strategy import DiscoveryContext
from fdn.values.discovery_sources import parse_source
async def main():
    source = parse_source("gossip://255.255.255.255?interface=10.77.0.1")
    one, two = (MulticastDiscovery(source, DiscoveryContext("fdn", f"tcp://{it}:1", random.Random())) for it in "ab")
    await one.lookup()
    while "tcp://a:1" not in (await two.lookup()).nodes:
        pass
asyncio.run(main())
"""


def test_a_broadcast_leaves_by_the_named_interface():
    if reason := missing():
        pytest.skip(reason)
    with contextlib.closing(Network(["n1"])) as network:
        subprocess.run(network.on("n1", sys.executable, "-c", MEMBERS), check=True, timeout=60)
