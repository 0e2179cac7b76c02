"""A node follows its children's tasks with a task factory, which calls the program's own."""

import asyncio

import pytest

import fdn
from tests.unit.fdn.test_eager_tasks import EAGER

pytestmark = pytest.mark.timeout(100)
app = fdn.App("a")


@app.child
async def child(node: fdn.Node, me: fdn.ChildContext):
    async def serve():
        node.serve(node.name, lambda: me.run)

    await asyncio.create_task(serve())
    if me.run % 2:
        raise KeyError
    await node.publish("served", me.run)
    await asyncio.Event().wait()


async def restart_child(node):
    """The second run can serve the name only if the first run owns the task that has served it."""
    async with await node.subscribe("served") as served:
        tree = await node.spawn(child, restart="transient")
        run = (await served.next(30)).payload
    assert await node.call(node.name, timeout=30) == run
    await tree.stop()


def lazy(loop, work, **options):
    return asyncio.Task(work, loop=loop, **options)


@pytest.mark.parametrize("inner", [None, lazy, EAGER], ids=["none", "lazy", "eager"])
@pytest.mark.parametrize("later", ["nothing", "chains", "replaces"])
def test_runs_own_their_tasks_and_the_programs_factory_stays(inner, later):
    seen, faults = [], []

    def set_tracer(loop, former):
        def tracer(loop, work, **options):
            seen.append(work.__qualname__)
            return (former or lazy)(loop, work, **options)

        loop.set_task_factory(tracer)
        return tracer

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, fault: faults.append(fault))
        expected = inner and set_tracer(loop, inner)
        async with fdn.Node(app, name="n1", data_dir=":temp:") as first:
            async with fdn.Node(app, name="n2", data_dir=":temp:") as second:
                await restart_child(second)
                if later != "nothing":
                    expected = set_tracer(loop, loop.get_task_factory() if later == "chains" else inner)
                await restart_child(first)
            await restart_child(first)
        assert loop.get_task_factory() is expected
        assert ("child.<locals>.serve" in seen) == (expected is not None)

    asyncio.run(main())
    assert faults == []


def test_anyio_still_recognises_an_eager_factory():
    anyio = pytest.importorskip("anyio")
    steps = []

    async def step():
        steps.append("task")

    async def main():
        asyncio.get_running_loop().set_task_factory(EAGER)
        async with fdn.Node(app, name="n1", data_dir=":temp:") as node:
            await restart_child(node)
            async with anyio.create_task_group() as group:
                group.start_soon(step)
                steps.append("starter")

    asyncio.run(main())
    assert steps == ["starter", "task"]
