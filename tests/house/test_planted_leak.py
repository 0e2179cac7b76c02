"""The verdict of `soak everything` finds a leak in a running node, through its census and its record."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.long]

# The program has a process of its own, because a census walks through the whole heap. Each census meets more garbage,
# which is no leak.
PROGRAM = """
import asyncio, gc, json
from pathlib import Path

import fdn
from fdn.settings.config_file import load
from fdn.testing import Cluster, virtual
from tools.soaks.everything import census
from tools.soaks.everything.command import verdict
from tools.soaks.everything.growth import judge_growth, read_weighings
from tools.soaks.everything.report import ENVIRONMENT, note_censuses
from tools.soaks.everything.traffic import ClientTraffic

app, leaked = fdn.App("planted"), bytearray()


@app.service("work")
async def work(leak_bytes: int) -> None:
    leaked.extend(bytes(leak_bytes))


async def take(node, garbage_bytes):
    gc.disable()
    cycle = [bytes(garbage_bytes)]
    cycle.append(cycle)
    del cycle
    collections = gc.get_stats()
    found = await census.take(node)
    assert gc.get_stats() == collections, "the census has stopped the node for a collection"
    gc.enable()
    return found


@virtual
async def main():
    async with Cluster(1, app=app, settings=load(env=ENVIRONMENT, files=()).settings) as cluster:
        client = cluster.client()
        for leak_bytes in (0, 100):
            traffic = ClientTraffic(client, cluster.client, 1.0)
            for step in range(1, 5):
                for _ in range(20):
                    await asyncio.gather(*(client.call("work", leak_bytes) for _ in range(100)))
                    traffic.figures.tried["call"] += 100
                    await asyncio.sleep(0.5)
                if step > 1:
                    note_censuses(traffic, {"n1": await take(cluster[0], step * 10**6)}, Path("no-data"))
            growth = judge_growth(read_weighings(record := Path("censuses.jsonl")))
            record.unlink()
            missed = [it for it in verdict(growth) if it.startswith("heaps.")]
            print(json.dumps(growth["heaps"]["n1"] | {"missed": missed}))


main()
"""


def test_a_leak_of_100_bytes_fails_and_the_same_traffic_without_it_passes(tmp_path):
    program = f"import sys; sys.path.insert(0, {str(Path(__file__).parents[2])!r})\n{PROGRAM}"
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True, timeout=200)
    sound, leaking = map(json.loads, output.splitlines())
    assert sound["missed"] == [], sound
    assert leaking["missed"] == ["heaps.n1.bytes_per_operation"], leaking
    assert next(iter(leaking["grown_most"])) == "__main__.leaked"
