"""Errors of steps and hooks that must not pass for something else, in virtual time."""

import asyncio
from typing import Any

import pytest

import fdn
from fdn.runner.function_runner import Runner
from fdn.runner.run_hooks import enter_hooks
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
        enter_hooks(Runner([interceptor]).hooks, fdn.FunctionRun("task", "work"))


class NoException(BaseException):
    pass


@pytest.mark.long(keep_one_in=6)
@pytest.mark.parametrize("kind", ["task", "wrapped", "step", "workflow", "actor", "model"])
@virtual
async def test_an_exit_of_the_function_fails_only_its_run(kind: str):
    app, errors = fdn.App(), (KeyboardInterrupt, SystemExit, GeneratorExit, NoException)

    async def work(number: int) -> int:
        await asyncio.sleep(0.01)
        if number < len(errors):
            raise errors[number]
        return number

    @app.workflow(name="step")
    async def order(flow: fdn.Flow, number: int) -> int:
        try:
            return await flow.step(work, number, retries=0)
        except fdn.RemoteError as error:
            raise ValueError(f"caught {error}") from None

    @app.workflow
    async def workflow(flow: fdn.Flow, number: int) -> int:
        if number < len(errors):
            raise errors[number]
        return number

    @app.task(retries=0)
    def wrapped(number: int) -> Any:
        return work(number)

    @app.actor("actor")
    class Actor:
        async def run(self, number: int) -> int:
            return await work(number)

    @app.model("model")
    class Model:
        async def run(self, numbers: list[int]) -> list[int]:
            return [await work(it) for it in numbers]

    app.task(name="task", retries=0)(work)
    async with Cluster(1, app=app) as cluster:

        async def run(number: int) -> Any:
            if kind == "actor":
                return await cluster[0].actor("actor", "key").run(number)
            if kind == "model":
                return await cluster[0].call("model", number)
            return await (await cluster[0].submit(kind, number)).result(timeout=60)

        await cluster.advance(5)
        for number, error in enumerate(errors):
            with pytest.raises(fdn.RemoteError, match=("caught.*" if kind == "step" else "") + error.__name__):
                await run(number)
        assert await run(len(errors)) == len(errors)
