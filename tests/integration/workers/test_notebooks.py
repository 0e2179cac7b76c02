"""Workers, signatures and decoders follow what a script or notebook changes while its node runs."""

import asyncio
import dataclasses
import functools
import os
import random
import subprocess
import sys
import types

import joblib
import pytest

import fdn
import fdn.sync
from fdn.testing import Cluster, virtual
from fdn.workers.copied_globals import CopiedGlobals
from fdn.workers.pickling import dumps
from tests.integration.workers.test_fresh import module  # noqa: F401


def run(namespace, cell):
    exec(cell, namespace)  # noqa: S102
    return namespace


def notebook(cell, **names):
    return run({"__name__": "__main__", "fdn": fdn, "asyncio": asyncio, **names}, cell)


async def mapped(node, function, count=1):
    return [it async for it in node.map(function, [1] * count)]


SCALED = """
import os
app = fdn.App("cell")
scale, options, runs, seen, cache = 1, {{"offset": 0}}, 0, [], {{}}
def helper(x): return x
def scaled(x):
    global runs
    {own_state}
    return helper(x) * scale + options["offset"], os.getpid()
"""


@pytest.mark.parametrize("decorator", ["service('scaled', processes=1)", "task(name='scaled', processes=1)"])
@pytest.mark.parametrize("names", [{}, {"__file__": "script.py"}])
@virtual
async def test_workers_follow_the_programs_variables(decorator, names, caplog):
    cells = notebook(f"{SCALED.format(own_state='')}\nscaled = app.{decorator}(scaled)", **names)
    async with Cluster(1, app=cells["app"]) as cluster:
        node, scaled, workers = cluster[0], cells["scaled"], set()
        for cell, expected, started in (
            ("", 1, 1),
            ("scaled(0); scale = 1; options['offset'] = 0", 1, 1),
            ("scale = 10", 10, 2),
            ("def helper(x): return x + 1", 20, 3),
            ("options['offset'] = 3", 23, 4),
            ("del scale", 23, 4),
        ):
            run(cells, cell)
            [(result, worker)] = await mapped(node, scaled)
            workers.add(worker)
            assert (result, len(workers)) == (expected, started), cell
            if "task" in decorator:
                assert (await (await node.submit(scaled, 1)).result())[0] == expected, cell
    assert "fdn warning" not in caplog.text


@pytest.mark.parametrize("own_state", ["runs += 1", "seen.append(x)", "cache[x + 1] = x"])
@virtual
async def test_a_worker_with_state_refuses_a_changed_variable_and_keeps_its_state(own_state):
    cells = notebook(
        f"{SCALED.format(own_state=own_state)}\napp.service('scaled', processes=1)(scaled)", __file__="s.py"
    )
    async with Cluster(1, app=cells["app"]) as cluster:
        run(cells, "scale = 2")  # before its first call, a worker has no state to lose
        first = await cluster[0].call("scaled", 1)
        run(cells, "scaled(0); options['offset'] = 0")
        assert (first[0], await cluster[0].call("scaled", 1)) == (2, first)
        run(cells, "scale = 10")
        for refused in (cluster[0].call("scaled", 1), mapped(cluster[0], cells["scaled"])):
            with pytest.raises(fdn.ConfigError, match="pass scale as an argument"):
                await refused
        run(cells, "scale = 2")
        assert await cluster[0].call("scaled", 1) == first


@pytest.mark.parametrize(("served", "name"), [("Tally", "tally.add"), ("Tally().add", "tally")])
@virtual
async def test_an_instance_counts_as_state(served, name):
    cells = notebook("scale = 1\nclass Tally:\n def add(self): self.total = scale")
    async with Cluster(1) as cluster:
        cluster[0].serve("tally", run(cells, f"served = {served}")["served"], processes=1)
        await cluster[0].call(name)
        run(cells, "scale = 2")
        with pytest.raises(fdn.ConfigError, match="its instance"):
            await cluster[0].call(name)


@virtual
async def test_a_new_value_that_cannot_be_sent_is_refused():
    cells = notebook(f"{SCALED.format(own_state='')}\napp.service('scaled', processes=1)(scaled)")
    async with Cluster(1, app=cells["app"]) as cluster:
        run(cells, "scale = (it for it in ())")
        with pytest.raises(fdn.ConfigError, match="cannot be sent"):
            await cluster[0].call("scaled", 1)
        run(cells, "scale = 3")
        assert (await cluster[0].call("scaled", 1))[0] == 3


@pytest.mark.parametrize(
    ("made", "read", "change"),
    [
        ("data = numpy.ones(100)", "data", "data -= 1"),
        ("data = {'weights': [numpy.ones(3)]}", "data", "data['weights'][0][1] = 2"),
        ("data = collections.Counter(a=1)", "data", "data['a'] += 1"),
        ("data = argparse.Namespace(rate=1)", "data", "data.rate = 2"),
        ("class Slotted: __slots__ = ('rate',)\ndata = Slotted()", "data", "data.rate = 2"),
        ("class Options: rate = 1", "Options", "Options.rate = 2"),
        ("def make(rate): return lambda: rate\ninner = make(1)", "inner", "inner.__closure__[0].cell_contents = 2"),
        ("data = []; data.append(data)", "data", "data.append(1)"),
    ],
)
def test_a_change_in_place_counts(made, read, change):
    cells = notebook(f"import argparse, collections, numpy\n{made}\ndef read(): return {read}")
    dumps(cells["read"], on_globals=(copied := CopiedGlobals()).record)
    assert copied.changed() == ""
    run(cells, change)
    assert copied.changed()


def test_a_filled_cache_is_no_change():
    cell = (
        "import functools\nclass A:\n @functools.cached_property\n def b(self): return 1\na = A()\ndef read(): return a"
    )
    cells = notebook(cell)
    dumps(cells["read"], on_globals=(copied := CopiedGlobals()).record)
    run(cells, "a.b; A.__annotations__")
    assert copied.changed() == ""


def test_a_new_object_in_a_variable_that_the_function_changes_in_place_counts_as_a_change():
    cells, copied = notebook("seen = []\ndef note(x): seen.append(x)"), CopiedGlobals()
    copied.record(cells["note"], cells)
    run(cells, "note(1)")
    assert copied.changed() == ""
    run(cells, "seen = []")
    assert copied.changed() == "seen"


@pytest.mark.parametrize("value", ["['x' * 10**6]", "[[0.5] * 250] * 250"])
def test_the_check_before_each_call_does_not_read_a_large_variable(value):
    cells, copied = notebook(f"data = {value}\ndef size(): return len(data)"), CopiedGlobals()
    copied.record(cells["size"], cells)
    assert sum(len(items) for _, items in copied._variables["data"].contents) <= 1024


LARGE = """
import functools, numpy, pandas, random
app = fdn.App("cell")
class Model:
    table = [1] * 2000
    rngs = random.Random(1), numpy.random.RandomState(1), numpy.random.default_rng(1)
    @functools.cached_property
    def cached(self): return 1
array, prices, frame, model = numpy.ones(10_000), dict.fromkeys(range(2000), 1), pandas.DataFrame({"a": [1]}), Model()
def total(x): return int(array[-1] + prices[1999] + frame.a[0] + model.table[-1]) if node.name else 0
class Stateful:
    def total(self, x): return total(x)
"""


def test_each_kind_of_map_compares_large_variables_at_its_start(tmp_path):
    with fdn.sync.Node(bind="tcp://127.0.0.1:0", data_dir=str(tmp_path)) as node:
        cells = notebook(LARGE.replace("node.name", "True"), __file__="script.py")
        node.serve("total", total := cells["app"].service("total")(cells["total"]), processes=1)
        executor, parallel = node.executor(), joblib.Parallel(backend=node.joblib())
        ways = [
            lambda: node.map(total, [0]),
            lambda: executor.map(total, [0]),
            lambda: parallel([joblib.delayed(total)(0)]),
            lambda: node.map("total", [0]),
        ]
        assert [list(it()) for it in ways] == [[4]] * 4
        changes = ("array *= 2", "prices[1999] = 2", "Model.table[-1] = 2", "frame['a'] = 2")
        for expected, (way, change) in enumerate(zip(ways, changes, strict=True), 5):
            run(cells, change)
            assert list(way()) == [expected], change


@virtual
async def test_a_worker_with_state_refuses_only_a_real_change_of_a_large_variable():
    async with Cluster(1) as cluster:
        cells = notebook(LARGE, node=(node := cluster[0]))
        node.serve("stateful", cells["Stateful"], processes=1)
        assert await mapped(node, "stateful.total") == [4]
        run(cells, "total(0); model.cached; [it.random() for it in model.rngs]; frame.describe(); array *= 1")
        assert await mapped(node, "stateful.total") == [4]
        run(cells, "array *= 2")
        with pytest.raises(fdn.ConfigError, match="pass array as an argument"):
            await mapped(node, "stateful.total")
        run(cells, "array /= 2")
        assert await node.call("stateful.total", 0) == 4


GENERATORS = {
    "rng = numpy.random.default_rng(1)": "rng.random()",
    "rng = numpy.random.Generator(numpy.random.Philox(1))": "rng.spawn(1)[0].random()",
    "rng = numpy.random.RandomState(1)": "rng.random()",
    "rng = random.Random(1)": "rng.random()",
    "class Own(random.Random): ...\nrng = Own(1)": "rng.random()",
    "class Model: rngs = [random.Random(1)]": "Model.rngs[0].random()",
    "uniform = random.Random(1).random": "uniform()",
}


@virtual
async def test_each_call_of_a_local_executor_has_a_repeatable_stream_of_its_own():
    async with Cluster(1) as cluster:
        executor = cluster[0].executor(local=True, processes=2)

        async def drawn(cell):
            draw = notebook(f"import numpy, random\n{cell}")["draw"]
            return await asyncio.gather(*(asyncio.wrap_future(executor.submit(draw)) for _ in range(4)))

        for made, drawing in GENERATORS.items():
            numbers = await drawn(cell := f"{made}\ndef draw(): return {drawing}")
            assert (len({*numbers}), await drawn(cell)) == (4, numbers), made
        argument = random.Random(1)
        assert await asyncio.wrap_future(executor.submit(lambda it: it.random(), argument)) == argument.random()


def test_the_object_of_a_submitted_method_has_a_stream_for_each_call(tmp_path):
    cell = "class Dice:\n def __init__(self): self.rng = Random(1)\n def __call__(self, _): return self.rng.random()"
    dice, argument = notebook(cell, Random=random.Random)["Dice"](), random.Random(1)
    with fdn.sync.Node(bind="tcp://127.0.0.1:0", data_dir=str(tmp_path)) as node:
        executor = node.executor(local=True, processes=1)
        parallel = joblib.Parallel(2, backend=node.joblib(local=True, processes=1))
        for draw in (dice, dice.__call__, functools.partial(dice.__call__), dice.rng.expovariate):
            assert len({*executor.map(draw, [1] * 8)}) == 8
            assert len({*parallel(joblib.delayed(draw)(1) for _ in range(8))}) == 8
        first = random.Random(1).random()
        assert executor.submit(functools.partial(random.Random.random, argument)).result() == first
        assert parallel([joblib.delayed(random.Random.random)(argument)]) == [first]


LATE = """
import numpy, random
from early import rng
random.seed(1), numpy.random.seed(1)
rngs, table = (rng, numpy.random.default_rng(1), random, numpy.random), rng.random()
def draw(): return table, [it.random() for it in rngs]
"""


@pytest.mark.parametrize("is_inner", [False, True])
@virtual
async def test_a_module_that_a_running_worker_imports_has_streams_of_its_own(is_inner, module):  # noqa: F811
    module("early", "import random\nrng = random.Random(1)", load=False)
    module("late", LATE, load=False)

    def importing():
        own = random.Random(2)
        import late

        assert own.random() == random.Random(2).random()
        return late.draw()

    async with Cluster(1) as cluster:
        executors = [cluster[0].executor(local=True, processes=it) for it in (1, 2)]
        for executor in executors:
            await asyncio.wrap_future(executor.submit(lambda: __import__("numpy.random") and None))
        draw = importing if is_inner else module("late", LATE).draw
        one, other = [await asyncio.wrap_future(it.submit(draw)) for it in executors]
    assert (one[0], len({*one[1], *other[1]})) == (other[0], 8)


DRAWING = """
import fdn, numpy, random
app = fdn.App("drawing")
rngs = random.Random(1), numpy.random.default_rng(1)
@app.service("draw", processes=1, recycle_after=1)
def draw(): return [it.random() for it in rngs]
"""


@pytest.mark.parametrize("is_script", [True, False])
@virtual
async def test_each_worker_has_a_repeatable_stream_of_its_own(is_script, module):  # noqa: F811
    names = notebook(DRAWING) if is_script else vars(module("drawing", DRAWING))
    runs = []
    for _ in range(2):
        async with Cluster(1, app=names["app"]) as cluster:
            runs.append([it for _ in range(3) for it in await cluster[0].call("draw")])
    assert (len({*runs[0]}), runs[1]) == (6, runs[0])
    assert names["rngs"][0].random() == random.Random(1).random()  # the start of a worker draws nothing


@virtual
async def test_a_new_local_executor_has_the_present_directory(tmp_path, monkeypatch):
    async with Cluster(1) as cluster:

        async def in_new_executor(function):
            return await asyncio.wrap_future(cluster[0].executor(local=True, processes=1).submit(function))

        assert await in_new_executor(os.getpid) == await in_new_executor(os.getpid)
        monkeypatch.chdir(tmp_path)
        assert await in_new_executor(os.getcwd) == os.getcwd()


@virtual
async def test_an_open_local_executor_keeps_its_workers_beside_a_new_one(monkeypatch):
    async with Cluster(1) as cluster:
        older = cluster[0].executor(local=True, processes=1)
        worker = await asyncio.wrap_future(older.submit(os.getpid))
        for value in "abc":
            monkeypatch.setenv("STAGE", value)
            newer = cluster[0].executor(local=True, processes=1)
            assert await asyncio.wrap_future(newer.submit(os.getenv, "STAGE")) == value
            newer.shutdown()
        assert await asyncio.wrap_future(older.submit(os.getpid)) == worker
        assert len(cluster[0]._pools._local) == 2


SIMULATION = """
app = fdn.App("cell")
@app.service("simulate")
async def simulate(x):
    await asyncio.sleep(0.1)
    return int(scale[0])
"""


@pytest.mark.parametrize("container", ["list", "numpy.array"])
@virtual
async def test_a_map_uses_the_nodes_with_the_notebooks_values_or_refuses(container, monkeypatch):
    # These stand for three processes. In one interactive session, the second definition would replace the first.
    monkeypatch.setattr(sys.modules["__main__"], "__file__", "script.py", raising=False)
    first, second, third = (notebook(f"import numpy\nscale = {container}([{it}])\n{SIMULATION}") for it in (1, 2, 3))
    async with Cluster(1) as cluster:
        for cells in (first, second):
            await cluster.start("", cells["app"])
        await asyncio.sleep(2)
        assert {*await mapped(cluster[0], second["simulate"], 20)} == {2}
        assert {*await mapped(cluster[0], "simulate", 20)} == {1, 2}
        with pytest.raises(fdn.VersionMismatch, match="by the name 'simulate'"):
            await mapped(cluster[0], third["simulate"])


class Shell:
    """The parts of IPython's shell that fdn uses."""

    def __init__(self):
        self.callbacks = []
        self.times = {"edited": 1.0}
        reloader = types.SimpleNamespace(modules_mtimes=self.times, failed={})
        self.magics_manager = types.SimpleNamespace(
            registry={"AutoreloadMagics": types.SimpleNamespace(_reloader=reloader)}
        )
        self.events = types.SimpleNamespace(register=lambda *pair: self.callbacks.append(pair))

    def autoreload(self):
        self.times["edited"] += 1
        for event, callback in self.callbacks:
            if event == "pre_run_cell":
                callback(None)


@pytest.fixture
def shell(monkeypatch):
    shell = Shell()
    monkeypatch.setitem(sys.modules, "IPython", types.SimpleNamespace(get_ipython=lambda: shell))
    return shell


EDITED = """
import fdn
app = fdn.App("edited")
@app.task(name="task")
async def task({parameters}): return [mass, speed, {version}]
@app.service("pooled", processes=1)
def pooled({parameters}): return [mass, speed, {version}]
"""


@virtual
async def test_workers_and_signatures_follow_an_autoreload(shell, module):  # noqa: F811
    edited = module("edited", EDITED.format(parameters="mass, speed", version=1))
    async with Cluster(1, app=edited.app) as cluster:
        node, named = cluster[0], {"mass": 5, "speed": 7}

        async def results():
            yield await node.call("pooled", named)
            yield await (await node.submit(edited.task, **named)).result()
            yield await asyncio.wrap_future(node.executor().submit(edited.pooled, **named))

        assert [it async for it in results()] == [[5, 7, 1]] * 3
        module("edited", text := EDITED.format(parameters="speed, mass", version=22), load=False)
        for name in ("task", "pooled"):
            getattr(edited, name).__code__ = run({"__name__": "edited"}, text)[name].__code__
        shell.autoreload()
        assert [it async for it in results()] == [[5, 7, 22]] * 3


@virtual
async def test_a_field_that_an_autoreload_adds_arrives(shell):
    point = dataclasses.make_dataclass("Point", [("x", int)])
    app = fdn.App("points")

    @app.service("echo")
    async def echo(value: point):
        return value

    async with Cluster(1, app=app) as cluster:

        async def round_trips(value):
            await cluster[0].kv.put("point", value)
            return [
                await cluster[0].kv.get("point", returns=point),
                await cluster[0].call("echo", value, returns=point),
            ]

        assert await round_trips(point(1)) == [point(1)] * 2
        wider = dataclasses.make_dataclass("Point", [("x", int), ("y", int, 0)])
        for name in [it for it in vars(point) if it.startswith("__msgspec")]:
            delattr(point, name)
        for name in ("__annotations__", "__dataclass_fields__", "__init__", "y"):
            setattr(point, name, getattr(wider, name))
        shell.autoreload()
        assert [it.y for it in await round_trips(point(1, 7))] == [7, 7]


SETTINGS = """
import os
RATE, OFFSET, HITS, LINK = int("1"), 0, 0, None
def _rate(): return RATE
def price(cents):
    global LINK
    LINK = LINK or os.getpid()
    return cents * _rate(), LINK
"""
SCRIPT = """
import threading, types
import fdn, fdn.sync, rates

app = fdn.App()
app.service("price", processes=1)(rates.price)

@app.service("own", processes=1)
def own(cents):
    box = types.SimpleNamespace()
    box.OFFSET = rates.OFFSET
    return cents + box.OFFSET, 0

def main():
    import rates as same
    same.OFFSET = 5

rates.RATE, rates.LINK = 2, threading.Lock()
with fdn.sync.Node(app, bind="tcp://127.0.0.1:0", data_dir=":temp:") as node, node.executor(local=True) as executor:
    first = node.call("price", 100, timeout=60)
    rates.HITS += 1
    assert node.call("price", 100, timeout=60) == first, "a variable that the function does not read replaces no worker"
    main()
    print(first[0], node.call("own", 100, timeout=60)[0], executor.submit(rates.price, 100).result(60)[0])
    rates.OFFSET, rates.RATE = 6, 3
    print(node.call("own", 100, timeout=60)[0], executor.submit(rates.price, 100).result(60)[0])
    print(node.call("price", 100, timeout=60)[0])
"""


def test_workers_follow_a_scripts_assignment_to_an_imported_module(tmp_path):
    (tmp_path / "rates.py").write_text(SETTINGS)
    (tmp_path / "script.py").write_text(SCRIPT)
    ended = subprocess.run([sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert ended.stdout.split() == ["200", "105", "200", "106", "300", "300"], ended.stderr
