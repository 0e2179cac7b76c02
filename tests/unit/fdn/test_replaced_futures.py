"""`nest_asyncio.apply()` replaces the classes `asyncio.Future` and `asyncio.Task`, also after fdn's import."""

import asyncio

import pytest

import fdn.sync


@pytest.mark.timeout(120)
def test_calls_and_workflows_work_after_the_classes_of_asyncio_are_replaced(monkeypatch, tmp_path):
    app = fdn.App()

    @app.service("echo")
    async def echo(number: int) -> int:
        return number

    @app.workflow
    async def both(flow: fdn.Flow) -> list[int]:
        return await asyncio.gather(flow.step(echo, 1), flow.step(echo, 2))

    with fdn.sync.Node(app, data_dir=str(tmp_path)) as first:
        assert first.submit(both).result(60) == [1, 2]
        for module in (asyncio, asyncio.futures):
            monkeypatch.setattr(module, "Future", asyncio.futures._PyFuture)
        for module in (asyncio, asyncio.tasks):
            monkeypatch.setattr(module, "Task", asyncio.tasks._PyTask)
        for name in ("enter_task", "leave_task", "register_task"):
            monkeypatch.setattr(asyncio.tasks, f"_py_{name}", getattr(asyncio.tasks, f"_c_{name}"))
        with fdn.sync.Node(join=[first.endpoint]) as second:
            assert second.call("echo", 1, timeout=60) == 1
        assert first.submit(both).result(60) == [1, 2]
