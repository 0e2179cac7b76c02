"""A rollback replaces a workflow by a plain task of the same name."""

import pytest

import fdn
from fdn.testing import Cluster, virtual

effects: list[str] = []
plain, durable = fdn.App(), fdn.App()


async def append() -> None:
    effects.append("append")


async def publish() -> None:
    effects.append("publish")


@plain.task(name="load")
async def load_at_once(has_begun: bool) -> None:
    effects.append("plain")


@durable.workflow(name="load")
async def load_in_steps(flow: fdn.Flow, has_begun: bool) -> None:
    if has_begun:
        await flow.step(append)
    await flow.sleep(60)
    await flow.step(publish)


@pytest.mark.parametrize(
    ("has_begun", "action", "state", "expected"),
    [
        (True, "wait", "scheduled", ["append"]),
        (True, "roll forward", "succeeded", ["append", "publish"]),
        (True, "force", "succeeded", ["append", "plain"]),
        (True, "cancel early", "cancelled", ["append"]),
        (False, "wait", "succeeded", ["plain"]),
        (False, "cancel early", "cancelled", []),
    ],
)
@virtual
async def test_a_plain_task_repeats_no_finished_step(has_begun, action, state, expected):
    effects.clear()
    async with Cluster(1, app=durable) as cluster:
        await cluster[0].tasks.submit("load", [has_begun], id="n")
        await cluster.advance(1)
        await cluster.stop(0)
        node = await cluster.start(0, plain)
        await cluster.advance(5)
        if action == "cancel early":
            await node.tasks.run("load", "n").cancel()
        await cluster.advance(70)
        if action == "roll forward":
            await cluster.stop(0)
            node = await cluster.start(0, durable)
        elif action == "force":
            await node.tasks.run("load", "n").resume(force=True)
        await cluster.advance(10)
        assert ((await node.tasks.get("n")).state, effects) == (state, expected)
        assert [it.kind for it in await node.problems.ls()] == ["workflow_parked"] * (state == "scheduled")
