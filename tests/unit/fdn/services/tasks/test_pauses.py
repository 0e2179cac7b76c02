"""A node that was taken for dead and returns has caused no crash, and its finished run counts."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, until, virtual


class Reports:
    """One state node and three workers. Each run cuts its worker off for 8 s, as a hold of the GIL does."""

    def __init__(self, after_s: float) -> None:
        self.app, self.runs, self.cluster = fdn.App("reports"), [], Cluster(1)

        async def render(node: fdn.Node) -> str:
            self.runs.append(node.name)
            self.cluster.partition([node])
            await asyncio.sleep(8)
            for other in set(self.cluster.nodes) - {node}:
                self.cluster.heal(node, other)
            await asyncio.sleep(after_s)
            return node.name

        self.app.task(render)

        @self.app.workflow
        async def monthly(flow: fdn.Flow, node: fdn.Node) -> str:
            async def step() -> str:
                return await render(node)

            return await flow.step(step)

        @self.app.actor("desk")
        class Desk:
            state: int
            me: fdn.ActorContext
            node: fdn.Node

            async def arm(self, after_s: int = 0) -> int:
                if after_s:
                    self.me.alarm(self.ring, after=after_s)
                return self.state

            async def ring(self) -> None:
                await render(self.node)
                self.state += 1

    async def start(self) -> None:
        for name in ("w1", "w2", "w3"):
            await self.cluster.start(name, self.app, stateless=True, data_dir="")
        await self.cluster.settle()

    async def submit(self, name: str = "render"):
        await self.start()
        return await self.cluster[0].submit(name)


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("after_s", [0, 10])
@virtual
async def test_a_task_that_pauses_each_node_succeeds_without_a_crash(after_s):
    reports = Reports(after_s)
    async with reports.cluster:
        run = await reports.submit()
        result = await run.result(timeout=90)
        assert 1 < len(reports.runs) <= 4
        assert after_s or result == reports.runs[0]
        await reports.cluster.advance(0 if after_s else 15)  # until the other runs' nodes are back
        assert (await run.info()).crashes == 0


@pytest.mark.long
@virtual
async def test_a_step_that_pauses_each_node_ends():
    reports = Reports(0)
    async with reports.cluster:
        await (await reports.submit("monthly")).result(timeout=60)
        assert len(reports.runs) <= 4


@pytest.mark.long
@virtual
async def test_an_alarm_that_pauses_each_node_counts_once():
    reports = Reports(0)
    async with reports.cluster:
        await reports.start()
        await reports.cluster[0].actor("desk", "a").arm(1)
        await asyncio.sleep(60)
        assert (len(reports.runs) <= 5, await reports.cluster[0].actor("desk", "a").arm()) == (True, 1)


@pytest.mark.long
@virtual
async def test_a_late_result_overrides_no_cancellation():
    reports = Reports(0)
    async with reports.cluster:
        run = await reports.submit()
        await until(lambda: len(reports.runs) == 2)
        await reports.cluster[0].tasks.pause("render")
        assert await run.cancel()
        await run.retry()
        await asyncio.sleep(30)
        assert (await run.info()).state == "waiting"
