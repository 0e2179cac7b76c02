"""Runs a model with `isolated=True` in a worker process, so that a crash or a hang does not harm the node.

The process is ended if `run` passes its timeout. `ModelReplica` then loads the model again in a new process.
"""

import inspect
from collections.abc import AsyncIterator, Awaitable
from typing import Any

from fdn.errors import Unreachable
from fdn.messages.interceptors import FunctionRun
from fdn.runner.function_executor import FunctionExecutor
from fdn.runner.function_runner import Runner
from fdn.runner.run_limits import RunLimits
from fdn.services.models.declaration import DeclaredModel

__all__ = ("IsolatedModel",)


class IsolatedModel:
    """The node's proxy for a model instance in a worker process. It belongs to the user's event loop."""

    def __init__(self, model: DeclaredModel, runner: Runner) -> None:
        self._model = model
        self._worker = _ModelWorker(model.target)
        self._limits = RunLimits(model.timeout_s)
        self._loaded_pids: list[int] | None = None
        self._executor = FunctionExecutor(runner, f"model {model.name}", pool={"processes": 1}, function=self._worker)

    @property
    def is_lost(self) -> bool:
        """Whether the process with the loaded instance has ended."""
        return bool(self._executor.stats()["pids"] != self._loaded_pids)

    async def load(self, *weights: Any) -> None:
        """Make the instance, and load it without a time limit."""
        await self._executor.run(None, self._worker, ("load", *weights))
        self._loaded_pids = self._executor.stats()["pids"]

    async def sizes(self, inputs: list[Any]) -> list[Any]:
        """Return the size of each input, or the exception that `size` has raised for it."""
        return list(await self._call("sizes", inputs))

    async def run(self, about: FunctionRun, inputs: list[Any]) -> Any:
        """Return the results of a batch."""
        return await self._call("run", inputs, about=about)

    async def generate(self, inputs: list[Any]) -> AsyncIterator[Any]:
        """Yield each step of a batch. The timeout applies to each step."""
        await self._call("begin", inputs)
        try:
            while step := await self._call("step"):
                yield step[0]
        finally:
            if not self.is_lost:
                await self._call("end")

    async def unload(self) -> None:
        """Call the instance's `unload`."""
        if not self.is_lost:
            await self._call("unload")

    async def close(self) -> None:
        """End the process."""
        await self._executor.close()

    async def _call(self, method: str, *arguments: Any, about: FunctionRun | None = None) -> Any:
        return await self._executor.run(about, self._worker, (method, *arguments), limits=self._limits)


class _ModelWorker:
    """Holds the model instance inside the worker process, and dispatches calls by method name.

    If a method returns a coroutine, the worker process awaits it.
    """

    def __init__(self, target: type) -> None:
        self._target = target
        self._instance: Any = None
        self._steps: Any = None

    def __call__(self, method: str, *arguments: Any) -> Any:
        if method != "load" and self._instance is None:
            raise Unreachable(f"the worker process of {self._target.__name__} was replaced", hint="call again")
        return getattr(self, method)(*arguments)

    def load(self, *weights: Any) -> Any:
        self._instance = self._target()
        return _without_result(self._instance.load(*weights)) if hasattr(self._instance, "load") else None

    def unload(self) -> Any:
        return _without_result(self._instance.unload())

    def sizes(self, inputs: list[Any]) -> list[Any]:
        sizes: list[Any] = []
        for value in inputs:
            try:
                sizes.append(max(1, round(self._instance.size(value))))
            except Exception as error:
                sizes.append(error)
        return sizes

    def run(self, inputs: list[Any]) -> Any:
        return self._instance.run(inputs)

    def begin(self, inputs: list[Any]) -> None:
        self._steps = self._instance.run(inputs)

    def step(self) -> Any:
        """Return the next step in a list, or an empty list at the end."""
        return self._async_step() if inspect.isasyncgen(self._steps) else next(([it] for it in self._steps), [])

    def end(self) -> Any:
        return _without_result(self._steps.aclose() if inspect.isasyncgen(self._steps) else self._steps.close())

    async def _async_step(self) -> list[Any]:
        async for step in self._steps:
            return [step]
        return []


def _without_result(outcome: object) -> Any:
    """Discard a method's result, which may be the whole model, so that it is not sent to the node."""

    async def awaited(work: Awaitable[object]) -> None:
        await work

    return awaited(outcome) if inspect.isawaitable(outcome) else None
