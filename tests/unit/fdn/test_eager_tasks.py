"""All four classes work on a loop whose factory starts tasks eagerly."""

import asyncio
import inspect

import pytest

import fdn
import fdn.sync
from fdn.scopes.background import start_task
from fdn.settings import CallSettings

pytestmark = pytest.mark.timeout(180)


EAGER = asyncio.eager_task_factory
app = fdn.App("eager")


@app.task
async def double(n: int) -> int:
    return 2 * n


@app.workflow
async def twice(flow: fdn.Flow, n: int) -> int:
    return await flow.child(double, await flow.step(abs_of, n))


async def abs_of(n: int) -> int:
    return abs(n)


@app.actor("echo")
class Echo:
    async def say(self, text: str) -> str:
        return text


@pytest.mark.parametrize("inner", [EAGER, lambda loop, work, **options: asyncio.Task(work, loop=loop, **options)])
def test_a_task_begins_after_its_starter_and_the_factory_sees_it(inner):
    seen, steps = [], []

    def tracing(loop, work, **options):
        seen.append(work.__qualname__)
        return inner(loop, work, **options)

    async def step(name):
        steps.append(name)
        return name

    async def main():
        asyncio.get_running_loop().set_task_factory(tracing)
        start_task(unwanted := step("cancelled")).cancel()
        task = start_task(step("task"), name="named")
        steps.append("starter")
        assert (await task, task.get_name(), steps) == ("task", "named", ["starter", "task"])
        assert seen == [step.__qualname__] * 2
        assert inspect.getcoroutinestate(unwanted) == inspect.CORO_CLOSED

    asyncio.run(main())


async def use_features(face, name, blocks):
    async def do(verb, *arguments, **options):
        return await (asyncio.to_thread(verb, *arguments, **options) if blocks else verb(*arguments, **options))

    assert await do((await do(face.submit, double, 21)).result, 30) == 42
    assert await do((await do(face.submit, twice, -2)).result, 30) == 4
    assert await do(lambda: face.actor(Echo, name).say("hello")) == "hello"
    events = await do(face.subscribe, f"orders.{name}", durable=name)
    await do(face.publish, f"orders.{name}", 7, durable=True)
    assert (await do(events.next, 30)).payload == 7
    await do(events.close)
    await do(lambda: face.kv.put(name, "red"))
    assert await do(lambda: face.kv.get(name, returns=str)) == "red"
    await do((await do(lambda: face.lock("one").try_acquire())).release)


def test_tasks_workflows_actors_streams_keys_and_locks_work(tmp_path):
    faults = []

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, fault: faults.append(fault))
        loop.set_task_factory(EAGER)
        node = fdn.Node(
            app, data_dir=str(tmp_path), streams={"orders": {"subjects": "orders.>"}}, calls=CallSettings(timeout_s=30)
        )
        async with node, fdn.Client(node.endpoint, timeout=30) as client:
            await use_features(node, "node", False)
            await use_features(client, "client", False)
            await use_features(fdn.sync.Node._wrap(node), "blocking_node", True)
            blocking = fdn.sync.Client(node.endpoint, timeout=30)
            try:
                await use_features(blocking, "blocking_client", True)
            finally:
                await asyncio.to_thread(blocking.close)

    asyncio.run(main())
    assert faults == []
