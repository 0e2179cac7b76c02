"""Job queues at their size limit refuse items, and nothing else."""

import functools

import pytest

import fdn
from fdn.consensus.claims import AddClaim, ClaimKind, ClaimRefused, PushItem
from fdn.consensus.machine import MachineLimits, OpenReserve
from fdn.consensus.machine.machine import Machine
from fdn.coordination.raft_group import raft_driver
from fdn.testing import Cluster, virtual
from tests.unit.consensus.machine.test_machine import apply

small_limits = functools.partial(MachineLimits, lines_bytes_max=8000)


@pytest.fixture(autouse=True)
def _small_queues(monkeypatch):
    monkeypatch.setattr(raft_driver, "MachineLimits", small_limits)


async def fill(queue):
    for value in (bytes(1000), b""):
        with pytest.raises(fdn.BadRequest, match="exceed 8000"):  # noqa: PT012
            for _ in range(100):
                await queue.put(value)


@virtual
async def test_a_full_queue_can_be_drained_and_stops_no_lock():
    async with Cluster(2) as cluster, cluster.client() as client:
        await client.kv.put("key", "kept")
        await cluster.advance(10)
        await fill(client.queue("pages"))
        for face in (cluster[0], client):
            async with face.lock("nightly"), face.semaphore("hosts", 2), face.queue("pages") as item:
                assert item.value == bytes(1000)
        await client.queue("pages").put(bytes(1000))


def test_the_reserve_begins_with_its_command_and_is_bounded_and_in_snapshots():
    machine, loaded = Machine(small_limits()), Machine(small_limits())
    machine.wait_queues.apply(PushItem("q", bytes(7871)), 1, 1)
    with pytest.raises(ClaimRefused, match="exceed 8000"):
        machine.wait_queues.apply(AddClaim(ClaimKind.QUEUE, "q"), 2, 1)
    apply(machine, OpenReserve())
    loaded.load(machine.dump())
    assert loaded.wait_queues.apply(AddClaim(ClaimKind.QUEUE, "q"), 2, 1).item
    with pytest.raises(ClaimRefused, match="exceed 9000"):
        loaded.wait_queues.apply(AddClaim(ClaimKind.LOCK, "l", value=bytes(1000)), 3, 1)
