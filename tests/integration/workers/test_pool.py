"""The pool of worker processes, with real processes."""

import asyncio
import contextlib
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
import time

import msgspec
import numpy
import psutil
import pytest

import fdn
from fdn.errors import WorkerDied, WorkerTimeout
from fdn.testing import virtual
from fdn.workers.pipe import WorkerPipe
from fdn.workers.pool import Callback, WorkerPool
from fdn.workers.pool_limits import pool_limits


def closing(function=os.getpid, **options):
    @contextlib.asynccontextmanager
    async def manager():
        pool = WorkerPool(function, **options)
        try:
            yield pool
        finally:
            await pool.close()

    return manager()


def is_gone(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def wait_gone(*pids: int) -> None:
    gives_up_at = time.monotonic() + 30
    while not all(map(is_gone, pids)):
        assert time.monotonic() < gives_up_at
        time.sleep(0.01)


@virtual
async def test_values_errors_and_context_cross_to_a_worker_and_back(caplog):
    class Point(msgspec.Struct, frozen=True):
        x: int
        tags: list[str] = []

        def doubled(self):
            return Point(2 * self.x)

    class Refused(Exception):
        def __init__(self, code, *, why):
            super().__init__(f"{code}: {why}")
            self.code = code

    def refuse():
        logging.getLogger("shop").warning("refusing %d", 7)
        raise Refused(7, why="late")

    async def traced(tell):
        tell(50)
        return fdn.current_span().trace_id, os.environ["OPENBLAS_NUM_THREADS"]

    async with closing(processes=1) as pool:
        assert await pool.run() == await pool.run() != os.getpid()
        assert await pool.apply(lambda point: point.doubled(), [Point(2)]) == Point(4)
        with pytest.raises(Refused, match="7: late") as raised:
            await pool.apply(refuse)
        assert raised.value.code == 7
        assert 'raise Refused(7, why="late")' in raised.value.__notes__[0]
        assert ("shop", logging.WARNING, "refusing 7") in caplog.record_tuples
        told = []
        with fdn.trace() as span:
            threads = os.environ.get("OPENBLAS_NUM_THREADS", "1")
            assert await pool.apply(traced, [Callback(told.append)]) == (span.trace_id, threads)
        assert told == [50]
        with pytest.raises(fdn.BadRequest, match="cannot be sent"):
            await pool.run(threading.Lock())
        with pytest.raises(fdn.BadRequest, match="cannot leave"):
            await pool.apply(lambda: threading.Lock())
        with pytest.raises(RuntimeError, match="SystemExit"):
            await pool.apply(sys.exit, [3])
        # More results than mappings: no reuse of shared memory may change a result that is still held.
        held = [await pool.apply(numpy.add, [numpy.zeros(150_000), number]) for number in range(70)]
        assert [(it.min(), it.max()) for it in held] == [(number, number) for number in range(70)]
        assert await pool.apply(bytes.upper, [b"a" * 3_000_000]) == b"A" * 3_000_000
        assert pool.stats()["started"] == 1


@virtual
async def test_a_death_or_a_limit_fails_one_call_and_the_pool_goes_on():
    def hoard():
        held = b"x" * 200_000_000
        time.sleep(60)
        return held

    async with closing(processes=2, memory="100MiB", recycle_after=3) as pool:
        crash, fine = await asyncio.gather(pool.apply(os._exit, [3]), pool.run(), return_exceptions=True)
        assert (type(crash), crash.exit_code, type(fine)) == (WorkerDied, 3, int)
        with pytest.raises(WorkerDied, match="limit of 100MiB"):
            await pool.apply(hoard)
        pids = [await pool.run() for _ in range(4)]
        assert pids[0] == pids[2] != pids[3]
        async with closing(time.sleep, processes=1, timeout="100ms") as slow:
            with pytest.raises(WorkerTimeout):
                await slow.run(60)
        started = asyncio.get_running_loop().create_future()

        def start_program(tell):
            tell((os.getpid(), subprocess.Popen(["sleep", "60"]).pid))
            time.sleep(60)

        running = asyncio.ensure_future(pool.apply(start_program, [Callback(started.set_result)]))
        await started
        running.cancel()
        await asyncio.wait([running])
        wait_gone(*started.result())
        server = psutil.Process(last := await pool.run()).ppid()
        os.kill(server, signal.SIGKILL)
        wait_gone(server, last)
        await asyncio.sleep(0.01)
        last = await pool.run()
    assert is_gone(last)


SCRIPT = """
import asyncio, dataclasses, enum, functools, importlib.util, os, sys, time, types
import msgspec
from fdn.workers.pool import WorkerPool

class Colour(enum.Enum):
    RED = 1

class Order(msgspec.Struct, kw_only=True, rename="camel"):
    unit_price: int = 1
    colour: Colour
    def __post_init__(self):
        assert self.unit_price > 0

@dataclasses.dataclass
class Bill:
    order: Order
    text: bytes

def bill(order: Order) -> Bill:
    return Bill(Order(unit_price=order.unit_price * factor(3), colour=order.colour), msgspec.json.encode(order))

async def main():
    pool = WorkerPool(bill, processes=1)
    made = await pool.run(Order(colour=Colour.RED))
    assert made == Bill(Order(unit_price=3, colour=Colour.RED), b'{"unitPrice":1,"colour":1}'), made
    spec = importlib.util.spec_from_file_location("no.such.name", __file__.replace("script.py", "plug-in.py"))
    sys.modules[spec.name] = plugin = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(plugin)
    sys.modules["no"] = types.ModuleType("no")
    assert await WorkerPool(plugin.answer, processes=1).run() == 42
    await pool.apply(lambda: (print(os.getpid(), os.getppid(), flush=True), time.sleep(60)))

@functools.cache
def factor(n):
    return n and 1 + factor(n - 1)

asyncio.run(main())
"""


def test_a_script_needs_no_main_guard_and_its_workers_die_with_it(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    (tmp_path / "plug-in.py").write_text("def answer(): return 42")
    with subprocess.Popen([sys.executable, tmp_path / "script.py"], stdout=subprocess.PIPE) as script:
        try:
            worker, server = map(int, script.stdout.readline().split())
        finally:
            script.kill()
    wait_gone(worker, server)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"processes": -1}, "auto"),
        ({"processes": 2, "threads": 2}, "exclude each other"),
        ({"processes": 1, "memory": 512}, "add a unit"),
        ({"threads": 1, "memory": "1GiB"}, "only to worker processes"),
        ({}, "no workers"),
    ],
)
def test_an_invalid_option_is_named(options, message):
    with pytest.raises(fdn.ConfigError, match=message):
        WorkerPool(print, **options) if "threads" not in options else pool_limits("print", **options)


@pytest.mark.parametrize("written", ["1..3", " 1 - 3 ", (1, 3)])
def test_a_range_of_processes_is_read_as_people_write_it(written) -> None:
    limits = WorkerPool(os.getpid, processes=written).limits
    assert (limits.processes_min, limits.processes) == (1, 3)


@pytest.mark.parametrize("written", ["3..1", "0..0", "1..2..3", "1..many"])
def test_an_impossible_range_is_refused(written) -> None:
    with pytest.raises(fdn.ConfigError, match="processes="):
        WorkerPool(os.getpid, processes=written)


@virtual
async def test_a_pool_with_a_range_follows_demand() -> None:
    async with closing(time.sleep, processes="1..3") as pool:
        await pool.warm()
        assert len(pool.stats()["pids"]) == 1
        await asyncio.gather(*(pool.run(0.01) for _ in range(6)))
        assert len(pool.stats()["pids"]) == 3
        for _ in range(5):
            await asyncio.gather(pool.run(0.01), pool.run(0.01))
            await asyncio.sleep(30)
        assert len(pool.stats()["pids"]) == 2
        await asyncio.sleep(150)
        assert len(pool.stats()["pids"]) == 1
        assert pool.stats()["died"] == 0


def test_a_large_message_that_a_forked_child_maps_is_not_overwritten():
    sender, receiver = map(WorkerPipe, socket.socketpair())
    with contextlib.closing(sender), contextlib.closing(receiver):
        sender.send([b"\1" * 2**20])
        [view] = receiver.receive().buffers
        overwritten, on_overwritten = os.pipe()
        if not (pid := os.fork()):
            os.close(on_overwritten)
            os.read(overwritten, 1)
            os._exit(view[0])
        del view
        sender.send([b"\2" * 2**20])
        os.close(on_overwritten)
        os.close(overwritten)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 1
