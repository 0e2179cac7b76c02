"""Handlers that want more than arguments, on whole nodes over the in-memory transport."""

import asyncio
import contextvars
import threading

import pytest

import fdn
from tests.unit.fdn.handlers.apps import app
from tests.unit.fdn.harness import World, until, virtual

VARIABLE: contextvars.ContextVar[str] = contextvars.ContextVar("variable", default="clean")


@virtual
async def test_a_handler_with_a_timeout_of_its_own():
    async def impatient() -> str:
        try:
            async with asyncio.timeout(1):
                await asyncio.sleep(100)
        except TimeoutError:
            return "gave up"
        return "?"

    async with World() as world:
        _, second = await world.cluster(2, app(impatient=impatient))
        assert await second.call("impatient@n1", timeout=10) == "gave up"


def test_blocking_handlers_on_threads():
    """On a real loop: threads know no other time."""
    seen: list[tuple[str, str]] = []
    made = fdn.App()
    gate = threading.Event()

    @made.service("files", threads=2)
    class Files:
        def read(self, name: str, context: fdn.Context) -> str:
            seen.append((threading.current_thread().name, VARIABLE.get()))
            VARIABLE.set(name)
            assert gate.wait(20)
            return f"{name} on {context.node}"

        def fails(self) -> None:
            raise ZeroDivisionError("on a thread")

        async def also_async(self) -> str:
            return threading.current_thread().name

    async def main() -> None:
        async with World() as world:
            _, second = await world.cluster(2, made)
            calls = [asyncio.create_task(second.call("files.read@n1", name)) for name in ("a", "b")]
            await until(lambda: len(seen) == 2)
            assert await second.call("files.also_async@n1") == threading.current_thread().name
            assert not any(call.done() for call in calls)  # and the loop turns all the while
            gate.set()
            assert await asyncio.gather(*calls) == ["a on n1", "b on n1"]
            with pytest.raises(fdn.RemoteError, match="on a thread"):
                await second.call("files.fails@n1")
            await second.call("files.read@n1", "c")
            assert all(thread.startswith("fdn-files") and value == "clean" for thread, value in seen)

    asyncio.run(main())


def test_a_thread_that_is_not_awaited_any_more_harms_nobody():
    gate = threading.Event()
    made = fdn.App()

    @made.service("block", threads=1)
    def block() -> None:
        assert gate.wait(20)

    async def main() -> None:
        async with World() as world:
            node = await world.start("n1", made)
            with pytest.raises(fdn.DeadlineExceeded):
                await node.call("block", timeout=0.05)
            gate.set()
            await node.call("block")

    asyncio.run(main())
