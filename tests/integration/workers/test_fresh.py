"""A worker is as good as a fresh process: its imports, its code, its exit, its errors and its failure to start."""

import asyncio
import dataclasses
import importlib
import json
import logging
import os
import shutil
import subprocess
import sys
import textwrap
import threading
import urllib.error

import pytest

import fdn
from fdn.settings import WorkerSettings
from fdn.testing import Cluster, until, virtual
from fdn.workers.loop_state import loop_pool_state
from tests.integration.workers.test_pool import closing


@pytest.fixture
def module(tmp_path, monkeypatch):
    """Write a module into a release folder, and import it unless `load` is false."""
    (folder := tmp_path / "release").mkdir()
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    names = set()

    def write(name, text, *, load=True):
        names.add(name)
        (folder / f"{name}.py").write_text(textwrap.dedent(text))
        importlib.invalidate_caches()
        return importlib.import_module(name) if load else None

    yield write
    for name in names:
        sys.modules.pop(name, None)


LEFT_BY_IMPORT = {
    "": "import atexit, joblib, numpy, fdn; atexit.register(int); app = fdn.App('a'); app.task(name='a')(lambda: 1)",
    "a connection or an open file": "import sqlite3; held = sqlite3.connect(__file__ + '.db')",
    "a thread": "import threading; done = threading.Event(); threading.Thread(target=done.wait, daemon=True).start()",
    "a random generator": "import numpy; held = {'nested': [numpy.random.default_rng(1)]}",
    "a random generator or an id": "from uuid import uuid4; ID = uuid4()",
}
IMPORTER = "\nimport posix\nPID = posix.getpid()\ndef is_own_import(): return PID == posix.getpid()"


@pytest.mark.long
@virtual
async def test_an_import_is_shared_unless_it_leaves_something(module, caplog):
    caplog.set_level(logging.INFO, "fdn.workers")
    async with closing(processes=1) as bystander:
        pid = await bystander.run()
        for number, (leftover, text) in enumerate(LEFT_BY_IMPORT.items()):
            loaded = module(f"leaves_{number}", text + IMPORTER)
            getattr(loaded, "done", threading.Event()).set()
            async with closing(loaded.is_own_import, processes=1) as pool:
                assert await pool.run() is bool(leftover)
            assert not leftover or caplog.messages[-1].endswith(f"its import leaves {leftover}")
        assert await bystander.run() == pid
    sys.modules["leaves_1"].held.close()


SHARING = """
    import multiprocessing as mp
    LAST, LOCK, QUEUE, (LEFT, RIGHT) = mp.Value("i", 0), mp.Lock(), mp.Queue(), mp.Pipe()
    ROWS = open(__file__ + ".csv", "w", buffering=1)
    ROWS.write("head\\n")
    with open(__file__ + ".log", "w") as reset:
        reset.write("head\\n")

    def row(n):
        with LOCK, open(__file__ + ".log", "a") as log:
            LAST.value += 1
            print(n, file=ROWS)
            print(n, file=log)
            return LAST.value
"""


@pytest.mark.long
@pytest.mark.parametrize("is_mixed", [False, True])
@virtual
async def test_workers_keep_what_a_module_shares_and_empty_no_file(module, tmp_path, caplog, is_mixed):
    connection = "    import sqlite3; DB = sqlite3.connect(__file__ + '.db')\n"
    shop, other = module("sharing", SHARING + connection * is_mixed), module("other", connection + "    def f(): ...")
    async with closing(shop.row, processes=1, recycle_after=2) as pool, closing(other.f, processes=1) as late:
        numbers = [await pool.run(n) for n in range(3)]
        await late.run()  # an unsafe import must not cost the server its counter
        numbers += [await pool.run(n) for n in range(3, 6)]
    for held in (shop.ROWS, other.DB, getattr(shop, "DB", other.DB)):
        held.close()
    for suffix in ("csv", "log"):
        assert (tmp_path / f"release/sharing.py.{suffix}").read_text().split() == ["head", *"012345"]
    assert numbers == ([1, 2] * 3 if is_mixed else [1, 2, 3, 4, 5, 6])
    assert ["(sharing.DB), so they do not share sharing.LAST" in it for it in caplog.messages] == [True] * is_mixed


@virtual
async def test_a_result_that_exits_when_it_is_read_fails_only_its_call(module):
    text = """
        import sys
        class Exits:
            def __reduce__(self): return sys.exit, (3,)
        def work(kind):
            if kind == "error": raise ValueError(Exits())
            return Exits() if kind == "result" else kind
    """
    async with closing(module("exiting", text).work, processes=1) as pool:
        with pytest.raises(fdn.BadRequest, match="SystemExit"):
            await pool.run("result")
        with pytest.raises(ValueError, match="Exits"):
            await pool.run("error")
        assert await pool.run("plain") == "plain"


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("imports", ["auto", "shared", "each"])
@virtual
async def test_exit_handlers_flush_and_delete_only_their_own_files(module, tmp_path, imports):
    text = f"""
        import atexit, os, shutil, tempfile
        os.makedirs(COMMON := "{tmp_path}/common", exist_ok=True)
        atexit.register(shutil.rmtree, COMMON, ignore_errors=True)
        scratch, held = tempfile.TemporaryDirectory(dir="{tmp_path}"), []
        atexit.register(lambda: held and os.mkdir(f"{{COMMON}}/flushed-{{held[0]}}"))

        def work(n):
            global log
            log = open(f"{{COMMON}}/log", "a")
            log.write(str(n))
            held.append(n)
            return scratch.name
    """
    loaded = module("exits", text)
    settings = WorkerSettings(imports=imports)
    async with Cluster(1, workers=settings), closing(loaded.work, processes=1, recycle_after=1) as pool:
        folders = {await pool.run(n) for n in range(2)}
    assert sorted(os.listdir(loaded.COMMON)) == ["flushed-0", "flushed-1", "log"]
    assert sorted((tmp_path / "common/log").read_text()) == ["0", "1"]
    assert list(map(os.path.exists, folders)) == ([True] if imports == "shared" else [False, False])
    loaded.scratch.cleanup()


@virtual
async def test_workers_run_the_nodes_code_whatever_happens_to_the_files(module, tmp_path):
    for name in ("late", "only_in_workers"):
        module(name, "VERSION = 1", load=False)
        os.utime(tmp_path / f"release/{name}.py", (0, 0))
    shop = module("pinned_shop", "def version(name): return __import__(name).VERSION")
    async with closing(shop.version, processes=1) as warm, closing(shop.version, processes=1, recycle_after=1) as new:
        await warm.warm()
        assert await new.run("only_in_workers") == 1
        late = importlib.import_module("late")
        for name in ("late", "only_in_workers", "pinned_shop"):
            module(name, "VERSION = 2", load=False)
        assert [await pool.run(name) for pool in (warm, new) for name in ("late", "only_in_workers")] == [1] * 4
        importlib.reload(late)
        shutil.rmtree(tmp_path / "release")
        assert [await pool.run("late") for pool in (warm, new)] == [2, 2]


@virtual
async def test_work_waits_with_a_problem_until_a_worker_can_start(module, tmp_path):
    (needed := tmp_path / "needed").touch()
    shop = module("needy", f"import os\nos.stat('{needed}')\ndef answer(): return 42")
    needed.unlink()
    async with Cluster(1) as cluster, closing(shop.answer, processes=1, timeout="30s") as pool:
        with pytest.raises(fdn.ConfigError):
            await pool.warm()
        running = asyncio.ensure_future(pool.run())
        await until(lambda: pool.start_failure)
        await asyncio.sleep(31)
        (problem,) = await cluster[0].problems.ls()
        assert (problem.id, str(needed) in problem.reason, pool.capacity) == ("worker_start_failed:answer@n1", True, 0)
        needed.touch()
        assert await running == 42
        await asyncio.sleep(5)
        assert (list(await cluster[0].problems.ls()), pool.capacity) == ([], 1)


def test_a_hanging_import_is_a_problem_and_its_start_outlives_the_caller(module, tmp_path):
    os.mkfifo(gate := tmp_path / "gate")
    text = f"import os\nif os.getpid() != {os.getpid()}: open('{gate}').close()\ndef answer(): return 42"
    shop = module("hanging", text)

    async def main():  # in real time, because a virtual clock stands still while a worker starts
        site = loop_pool_state(asyncio.get_running_loop())
        site.settings = WorkerSettings(slow_start_s=0.1, imports="each")
        async with closing(shop.answer, processes=1) as pool:
            impatient = asyncio.ensure_future(pool.run())
            await until(lambda: pool.start_failure)
            assert ["an import may hang" in it.reason for it in site.problems("n1")] == [True]
            impatient.cancel()
            await asyncio.to_thread(gate.write_bytes, b"")
            assert await pool.run() == 42
            assert (list(site.problems("n1")), pool.stats()["started"]) == ([], 1)

    asyncio.run(main())


class HoldsLock(Exception):
    def __init__(self):
        self.code, self.lock = 7, threading.Lock()

    def __str__(self):
        return f"locked: {self.lock.locked()}"


class OddNew(OSError):
    def __new__(cls, *, code):
        return super().__new__(cls)

    def __init__(self, *, code):
        super().__init__(code, "declined", "card.txt")


class BadReduce(Exception):
    def __reduce__(self):
        return BadReduce, None


@dataclasses.dataclass(slots=True)
class Slotted(Exception):
    code: int


ERRORS = [
    HoldsLock,
    lambda: OddNew(code=2),
    lambda: BadReduce("declined"),
    lambda: Slotted(code=7),
    lambda: json.JSONDecodeError("bad", "{", 1),
    lambda: urllib.error.HTTPError("page", 402, "declined", {}, None),
    lambda: UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"),
    lambda: ImportError("gone", name="shop"),
    lambda: fdn.Overloaded("full", hint="wait", lock=threading.Lock(), limit=3),
    lambda: ExceptionGroup("both", [HoldsLock(), KeyError("a")]),
]


def throw(make):
    raise make()


@virtual
async def test_an_error_keeps_its_class_its_text_and_its_plain_attributes():
    async with closing(throw, processes=1) as pool:
        for make in ERRORS:
            with pytest.raises(type(expected := make())) as raised:
                await pool.run(make)
            assert (type(raised.value).__name__, str(raised.value)) == (type(expected).__name__, str(expected))
            for name in ("code", "errno", "filename", "pos", "start", "hint"):
                assert getattr(raised.value, name, None) == getattr(expected, name, None)
            assert not isinstance(expected, fdn.Error) or raised.value.facts["limit"] == 3
            for error in (expected, raised.value):
                if "_closer" in vars(error):  # an HTTPError is a file too
                    error.close()
        assert pool.stats()["started"] == 1


SCRIPT = """
import asyncio, dataclasses, enum, multiprocessing, time, typing
import msgspec, pydantic
from fdn.workers.pool import WorkerPool

class Colour(enum.Enum):
    RED = 1
class Size(typing.NamedTuple):
    width: int
class Label(typing.TypedDict):
    text: str
class Model(pydantic.BaseModel):
    colour: Colour
@dataclasses.dataclass
class Box:
    size: Size
    label: Label

def same(value):
    return value

def work(label: Label, *values):
    with multiprocessing.get_context("fork").Pool(1) as pool:
        values = pool.map(same, values)
        pool.apply_async(time.sleep, (600,))
    return values

async def main():
    values = [msgspec.convert({"size": [1], "label": {"text": "a"}}, Box), Model(colour=1), Colour.RED]
    pool = WorkerPool(work, processes=1)
    for _ in range(2):
        assert await pool.run({}, *values) == values
    await pool.close()

asyncio.run(main())
"""


@pytest.mark.long
def test_a_scripts_classes_and_functions_reach_a_worker_and_its_own_pool(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    subprocess.run([sys.executable, tmp_path / "script.py"], check=True, timeout=50)


@virtual
async def test_a_done_callback_runs_beside_the_loop_and_before_the_end_of_shutdown():
    async with Cluster(1) as cluster:
        executor, threads = cluster[0].executor(local=True, processes=1), []
        executor.submit(abs, 1).add_done_callback(lambda _: threads.append(threading.current_thread().name))
        await asyncio.to_thread(executor.shutdown)
        assert threads == ["fdn-callbacks"]
