"""A handler's failure costs only that message, whatever the exception's class and the handler's kind."""

import asyncio
import contextlib
import dataclasses
import gc
import logging
import weakref

import pytest

import fdn
from fdn.testing import Cluster, virtual
from fdn.values.exception_reports import log_failure


class LooksUpAttributes(Exception):
    def __getattr__(self, name):
        return {}[name]


class OwnErrorThatLooksUp(fdn.Error):
    def __init__(self):
        pass

    def __getattr__(self, name):
        return {}[name]


class HasNoText(Exception):
    def __str__(self):
        raise RuntimeError

    __repr__ = __str__


class CannotBeCompared(Exception):
    def __bool__(self, *other):
        raise ValueError("the truth value is ambiguous")

    __eq__ = __hash__ = __len__ = __bool__


@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    code: int = 1


def chained():
    error = ValueError("wrapped")
    error.__cause__ = LooksUpAttributes()
    return error


ERRORS = [
    ValueError, LooksUpAttributes, OwnErrorThatLooksUp, HasNoText, CannotBeCompared, Frozen, chained, StopIteration,
    asyncio.CancelledError, SystemExit, GeneratorExit, lambda: ExceptionGroup("several", [LooksUpAttributes()]),
]  # fmt: skip


class Formatting(logging.Handler):
    """Formats a record and drops its traceback, which pytest's own handlers would keep."""

    def emit(self, record):
        self.format(record)
        record.exc_info = None


class Picture:
    """Stands for the memory that a handler holds."""


@pytest.fixture
def shop():
    """Yield handlers of every kind, the numbers that they have finished, and the pictures that are still in memory."""
    done, pictures = [], weakref.WeakSet()

    def plain(number: int) -> None:
        pictures.add(picture := Picture())  # noqa: F841, RUF100
        if number < len(ERRORS):
            raise ERRORS[number]()
        done.append(number)

    async def at_once(number: int) -> None:
        plain(number)

    async def waits(number: int) -> None:
        await asyncio.sleep(0.01)
        plain(number)

    async def awaits_task(number: int) -> None:
        pictures.add(picture := Picture())  # noqa: F841, RUF100
        task = asyncio.ensure_future(waits(number if ERRORS[number % len(ERRORS)] is ValueError else 99))
        await task
        done.pop()
        plain(number)

    handler = Formatting()
    logger = logging.getLogger("fdn")
    logger.addHandler(handler)
    gc.disable()
    yield {each.__name__: each for each in (plain, at_once, waits, awaits_task)}, done, pictures
    gc.enable()
    logger.removeHandler(handler)


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize(
    "way", ["call", "thread", "cast", "event", "durable", "stream", "timer", "client", "client event"]
)
@virtual
async def test_the_next_message_is_handled_and_no_memory_stays(shop, way, tmp_path):
    handlers, done, pictures = shop
    app, numbers, escaped = fdn.App(), list(range(len(ERRORS) + 1)), []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: escaped.append(context["message"]))
    if way in ("thread", "stream"):
        handlers = {"plain": handlers["plain"]}

    async def items(number: int):
        yield 1
        handlers["plain"](number)

    for name, handler in handlers.items():
        if way in ("call", "cast", "thread", "stream"):
            app.service(name, **{"threads": 1} if way == "thread" else {})(items if way == "stream" else handler)
        elif way in ("event", "durable"):
            app.subscribe(f"on.{name}", **{"durable": name, "retries": 0} if way == "durable" else {})(handler)
        elif way == "timer":
            app.every(2)(ticking(handler, numbers.copy()))
    streams = {"on": {"subjects": ("on.>",)}} if way == "durable" else {}
    async with (
        Cluster(1, app=app, **{"streams": streams, "data_dir": str(tmp_path)} if streams else {}) as cluster,
        contextlib.AsyncExitStack() as held,
    ):
        node = cluster[0]
        if way.startswith("client"):
            client = await held.enter_async_context(fdn.Client(node.endpoint))
            for name, handler in handlers.items():
                if way == "client":
                    await client.serve(name, handler)
                else:
                    await client.subscribe(f"on.{name}", lambda event, handler=handler: handler(event.payload))
        await asyncio.sleep(2)
        for name in ["plain"] if way == "timer" else handlers:
            for number in numbers:
                await asyncio.sleep(2 if way == "timer" else 1 if name == "plain" else 0)  # the log takes one a second
                with contextlib.suppress(fdn.Error):
                    await send(node, way, name, number)
                await asyncio.sleep(0.1)
                assert way == "timer" or not pictures, (name, number)
        await asyncio.sleep(2)
        assert (done, list(pictures), escaped) == ([numbers[-1]] * len(handlers), [], [])


@pytest.mark.parametrize("is_cause", [False, True])
def test_a_huge_message_is_logged_shortened(is_cause, caplog):
    error = ValueError("x" * 1_000_000)
    if is_cause:
        error.__cause__, error.args = KeyError(*error.args), ("xxx",)
    log_failure(logging.getLogger("fdn"), error, "failed")
    assert "ValueError: xxx" in caplog.text
    assert len(caplog.text) < 5000


def ticking(handler, numbers):
    async def tick():
        if numbers and (result := handler(numbers.pop(0))):
            await result

    tick.__name__ = tick.__qualname__ = handler.__name__
    return tick


async def send(node, way, name, number):
    if way in ("call", "thread", "client"):
        try:
            await node.call(name, number)
        except fdn.DeadlineExceeded:
            pytest.fail(f"{name} has not answered {number}")
    elif way == "cast":
        await node.cast(name, number)
    elif way == "stream":
        async for _ in node.stream(name, number):
            pass
    elif way != "timer":
        await node.publish(f"on.{name}", number)


@pytest.mark.parametrize(("count", "topology"), [(1, "hyparview"), (1, "full-mesh"), (1, "client-server")])
@virtual
async def test_no_timer_of_a_lone_or_idle_node_raises(count, topology, caplog):
    escaped = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: escaped.append(context))
    async with Cluster(count, topology=topology):
        await asyncio.sleep(400)
    assert (escaped, [record for record in caplog.records if record.exc_info]) == ([], [])
