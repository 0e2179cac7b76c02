"""A real node keeps to the memory that docs/explanation/size.md states."""

import asyncio
import os
import re
from pathlib import Path

import psutil
import pytest

import fdn
from fdn.consensus.machine import MachineLimits
from fdn.consensus.machine.history import CLASS_BYTES_MAX
from fdn.consensus.raft.settings import RaftSettings
from fdn.messages.spans import _HEADERS_BYTES_MAX
from fdn.testing import ProcessCluster
from tools.soaks.power_cuts import three_voters

PAGE = (Path(__file__).parents[3] / "docs/explanation/size.md").read_text(encoding="utf-8")
MIB = 1 << 20
NOISE = os.urandom(MIB)


def stated(pattern):
    return int(re.search(pattern, PAGE)[1])


def peak_bytes(node):
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{node.pid}/status").read_text())[1]) << 10


async def repeat(count, operate):
    for start in range(0, count, 10):
        await asyncio.gather(*map(operate, range(start, min(count, start + 10))))


def test_the_page_states_the_limits_of_the_code():
    machine, raft = MachineLimits(), RaftSettings()
    limits = [machine.bytes_max, machine.lines_bytes_max, machine.answers_bytes_max]
    limits += [raft.snapshot_after_bytes, raft.trailing_bytes, raft.uncommitted_bytes_max]
    limits += [3 * CLASS_BYTES_MAX, _HEADERS_BYTES_MAX]
    assert [int(it) * MIB for it in re.findall(r"^\|[^|]+\| (\d+) \|", PAGE, re.MULTILINE)] == limits


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(240)
def test_a_rewritten_key_takes_less_memory_than_stated(cluster: ProcessCluster):
    [node] = cluster.start()
    with node.client(60) as client:
        client.kv.put("routes", b"")
        before = psutil.Process(node.pid).memory_info().rss
        for _ in range(150):
            client.kv.put("routes", NOISE)
    assert peak_bytes(node) - before < stated(r"adds less than (\d+) MB") * 10**6


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_no_voter_grows_by_200_mb_in_10000_writes_of_200_kb(cluster: ProcessCluster):
    voters = three_voters(cluster)
    before = [psutil.Process(it.pid).memory_info().rss for it in voters]

    async def rewrite():
        async with fdn.Client(voters[0].endpoint, cluster=cluster.name, timeout=120) as client:
            await repeat(10_000, lambda number: client.kv.put("routes", NOISE[number : number + 200_000]))
            assert (await client.kv.get("routes")).version == 10_000

    asyncio.run(rewrite())
    grown_mb = [(peak_bytes(node) - rss) // 10**6 for node, rss in zip(voters, before, strict=True)]
    print("each voter's peak growth in MB:", grown_mb)
    assert max(grown_mb) < stated(r"adds less than (\d+) MB") <= 200


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_voter_with_full_tables_takes_less_memory_than_stated(cluster: ProcessCluster):
    [node] = cluster.start()

    async def fill():
        async with fdn.Client(node.endpoint, cluster=cluster.name, timeout=120) as client:
            with fdn.headers({"token": "x" * 8000}):
                await repeat(2500, lambda _: client.kv.get("absent"))
            for count, size in ((700, 64 << 10), (9000, 4 << 10)):
                await repeat(count, lambda _, size=size: client.kv.put(f"rewritten{size}", NOISE[:size]))
            await repeat(63, lambda _: client.queue("jobs").put(NOISE[:-1000]))
            await repeat(254, lambda number: client.kv.put(f"key{number}", NOISE))
            await repeat(100, lambda _: client.kv.put("key0", NOISE))
            await client.kv.put("last", NOISE)
            with pytest.raises(fdn.BadRequest, match=str(256 * MIB)):
                await client.kv.put("further", NOISE)

    asyncio.run(fill())
    print("the peak in MiB:", peak_bytes(node) // MIB)
    unfilled = MachineLimits().answers_bytes_max  # only answers that no client acknowledges fill that table
    assert 500 * MIB < peak_bytes(node) < stated(r"stays below (\d+) MiB") * MIB - unfilled
