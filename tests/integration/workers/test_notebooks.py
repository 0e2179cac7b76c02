"""Workers, signatures and decoders follow what a notebook changes while its node runs."""

import asyncio
import dataclasses
import importlib.machinery
import os
import sys
import types

import pytest

import fdn
from fdn.testing import Cluster, virtual
from fdn.workers.copied_globals import CopiedGlobals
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
@virtual
async def test_workers_follow_a_notebooks_variables(decorator, caplog):
    cells = notebook(f"{SCALED.format(own_state='')}\nscaled = app.{decorator}(scaled)")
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


@pytest.mark.parametrize(
    ("names", "own_state", "value"),
    [
        ({"__file__": "script.py"}, "runs += 1", "10"),
        ({"__loader__": importlib.machinery.BuiltinImporter}, "", "10"),  # as under `python -c`
        ({}, "", "(it for it in ())"),
        ({}, "runs += 1", "10"),
        ({}, "seen.append(x)", "10"),
        ({}, "cache[x + 1] = x", "10"),
    ],
)
@virtual
async def test_a_worker_that_must_keep_its_copy_causes_a_warning(names, own_state, value, caplog, monkeypatch):
    monkeypatch.delattr(sys, "ps1", raising=False)
    cells = notebook(f"{SCALED.format(own_state=own_state)}\napp.service('scaled', processes=1)(scaled)", **names)
    async with Cluster(1, app=cells["app"]) as cluster:
        first = await cluster[0].call("scaled", 1)
        run(cells, "scaled(0); options['offset'] = 0")
        assert await cluster[0].call("scaled", 1) == first
        assert "fdn warning" not in caplog.text
        run(cells, f"scale = {value}")
        assert await cluster[0].call("scaled", 1) == first
    assert "the variable scale has changed" in caplog.text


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
    assert len(copied._variables["data"].content) < 10_000


@pytest.mark.parametrize(
    ("made", "drawing", "warns"),
    [
        ("numpy.random.default_rng()", "rng", True),
        ("numpy.random.default_rng(2**127)", "rng", True),
        ("numpy.random.Generator(numpy.random.PCG64(42).jumped())", "rng", True),
        ("numpy.random.RandomState(42)", "rng", True),
        ("random.Random()", "rng", True),
        ("numpy.random.default_rng(2**127)", "numpy.random.Generator(rng.bit_generator.jumped(1))", False),
    ],
)
@virtual
async def test_copies_of_a_random_generator_are_equal_and_cause_a_warning(made, drawing, warns, caplog):
    cells = notebook(f"import numpy, random\nrng = {made}\ndef draw(): return {drawing}.random()")
    async with Cluster(1) as cluster:
        executor = cluster[0].executor(local=True, processes=1)
        drawn = [await asyncio.wrap_future(executor.submit(cells["draw"])) for _ in range(4)]
    assert drawn == [cells["draw"]()] * 4
    assert ("generator_copied" in caplog.text) == warns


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
async def test_a_map_uses_the_nodes_with_the_notebooks_values_or_warns(container, caplog):
    first, second, third = (notebook(f"import numpy\nscale = {container}([{it}])\n{SIMULATION}") for it in (1, 2, 3))
    async with Cluster(1) as cluster:
        for cells in (first, second):
            await cluster.start("", cells["app"])
        await asyncio.sleep(2)
        assert {*await mapped(cluster[0], second["simulate"], 20)} == {2}
        assert {*await mapped(cluster[0], "simulate", 20)} == {1, 2}
        assert "map_runs_other_code" not in caplog.text
        await mapped(cluster[0], third["simulate"])
        assert "map_runs_other_code" in caplog.text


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
