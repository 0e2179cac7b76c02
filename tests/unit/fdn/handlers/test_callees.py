import asyncio

import fdn
from fdn.handlers.callees import CALLEES_MAX, callees_var, note_callee
from fdn.testing import Cluster, until, virtual

app = fdn.App()


@app.service("stock")
async def stock(n: int) -> int:
    return n


def test_nothing_is_noted_outside_of_a_service_and_never_too_much():
    note_callee("math.add")
    held: set[str] = set()
    token = callees_var.set(held)
    try:
        for number in range(CALLEES_MAX + 5):
            note_callee(f"s{number}")
        assert len(held) == CALLEES_MAX
        note_callee("s1")
        held.clear()
        for number in range(CALLEES_MAX + 5):
            note_callee(f"stock@n{number}")  # as policies ask, node by node
        note_callee("orders")
    finally:
        callees_var.reset(token)
    assert held == {"stock", "orders"}


@virtual
async def test_a_service_is_known_by_what_it_calls_however_it_is_run():
    async with Cluster(2, app=app) as cluster:
        one = cluster[0]
        tasks = []

        async def indirectly(n: int) -> int:
            return await one.call("stock", n)

        def inline(n: int) -> None:
            tasks.append(asyncio.create_task(indirectly(n)))

        async def casts(n: int) -> None:
            await one.cast("inline", n)

        async def outside(n: int) -> list[int]:
            return [item async for item in one.stream("stock", n, returns=int)]

        for name, handler in {"indirectly": indirectly, "inline": inline, "casts": casts, "reads": outside}.items():
            one.serve(name, handler)
        await one.call("stock", 1)
        await one.call("reads", 1)
        await one.cast("casts", 1)
        await one.call("indirectly", 1)
        await until(lambda: tasks and tasks[0].done(), "the task of the plain handler has called")
        called = {name: set(targets) for name, targets in one._dispatcher.callees().items() if targets}
        assert called == {"reads": {"stock"}, "casts": {"inline"}, "indirectly": {"stock"}, "inline": {"stock"}}
