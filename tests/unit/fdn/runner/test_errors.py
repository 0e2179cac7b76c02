"""Errors of steps and hooks that must not pass for something else, in virtual time."""

import asyncio
from typing import Any

import pytest

import fdn
from fdn.runner.runner import Runner
from fdn.runner.surroundings import entered
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize("place", ["loop", "thread"])
@virtual
async def test_a_steps_own_cancelled_error_is_retried_and_caught(place: str):
    app, attempts = fdn.App(), []

    def on_thread() -> None:
        attempts.append(None)
        raise asyncio.CancelledError

    async def on_loop() -> None:
        on_thread()

    @app.workflow
    async def order(flow: fdn.Flow) -> str:
        try:
            await flow.step(on_loop if place == "loop" else on_thread, retries=2)
        except fdn.RemoteError as error:
            return str(error)
        return ""

    async with Cluster(1, app=app) as cluster:
        assert "CancelledError" in await (await cluster[0].submit(order)).result(timeout=600)
    assert len(attempts) == 3


async def awaits(self: object, run: fdn.FunctionRun) -> None:
    pass


async def streams(self: object, run: fdn.FunctionRun) -> Any:
    yield


def returns(self: object, run: fdn.FunctionRun) -> None:
    pass


def skips(self: object, run: fdn.FunctionRun) -> Any:
    yield from ()


@pytest.mark.parametrize(
    ("hook", "fault"),
    [(awaits, "is an async def"), (streams, "is an async def"), (returns, "does not yield"), (skips, "does not yield")],
)
def test_a_hook_of_the_wrong_form_is_named(hook: Any, fault: str):
    interceptor = type("Hooked", (fdn.Interceptor,), {"on_run": hook})()
    with pytest.raises(fdn.ConfigError, match=f"the hook {hook.__name__} {fault}"):
        entered(Runner([interceptor]).hooks, fdn.FunctionRun("task", "work"))
