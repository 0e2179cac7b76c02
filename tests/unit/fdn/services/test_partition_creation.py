"""The first task creates the partitions, also during an outage. Whole nodes, in virtual time."""

import asyncio

import fdn
from fdn.services.partitions.part import PartitionsPart
from fdn.services.partitions.requests import AwaitPartitions
from fdn.testing import Cluster, virtual

app = fdn.App("sums")


@app.task
async def double(number: int) -> int:
    return 2 * number


@virtual
async def test_partitions_that_wait_for_consensus_get_replicas_on_the_nodes_that_run_then(monkeypatch):
    ask_all = PartitionsPart.ask_all
    has_asked = asyncio.Event()

    async def ask_during_outage(part, request, **options):
        if has_asked.is_set() or not isinstance(request, AwaitPartitions):
            return await ask_all(part, request, **options)
        for name in ("n2", "n3"):
            cluster.kill(name)
        answers = await ask_all(part, request, **options)
        has_asked.set()
        return answers

    monkeypatch.setattr(PartitionsPart, "ask_all", ask_during_outage)
    async with Cluster(3) as cluster:
        worker = await cluster.start("worker", app, stateless=True)
        submitting = asyncio.create_task(worker.submit(double, 21))
        await has_asked.wait()
        cluster.kill("n1")
        for name in ("n2", "n3"):
            await cluster.start(name, join=(worker.endpoint,))
        assert await (await submitting).result(timeout=60) == 42
