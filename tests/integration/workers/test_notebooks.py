"""Workers, signatures and decoders follow what a notebook changes while its node runs."""

import asyncio
import dataclasses
import os
import sys
import types

import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.integration.workers.test_fresh import module  # noqa: F401


def run(namespace, cell):
    exec(cell, namespace)  # noqa: S102
    return namespace


def notebook(cell, **names):
    return run({"__name__": "__main__", "fdn": fdn, "asyncio": asyncio, **names}, cell)


async def mapped(node, function, count=1):
    return [it async for it in node.map(function, [1] * count)]


SCALED = """
app = fdn.App("cell")
scale, options, runs = 1, {"offset": 0}, 0
def helper(x): return x
def scaled(x):
    global runs
    runs += 1
    return helper(x) * scale + options["offset"], runs
"""


@pytest.mark.parametrize("decorator", ["service('scaled', processes=1)", "task(name='scaled', processes=1)"])
@virtual
async def test_workers_follow_a_notebooks_variables_and_keep_their_own(decorator, caplog):
    cells = notebook(f"{SCALED}\nscaled = app.{decorator}(scaled)")
    async with Cluster(1, app=cells["app"]) as cluster:
        node, scaled = cluster[0], cells["scaled"]
        for cell, expected in (
            ("", [1, 1]),
            ("scaled(0); scale = 1", [1, 2]),
            ("scale, runs = 10, 0", [10, 1]),
            ("def helper(x): return x + 1", [20, 1]),
            ("options['offset'] = 3", [23, 1]),
            ("del scale", [23, 2]),
        ):
            run(cells, cell)
            assert await mapped(node, scaled) == [expected], cell
            if "task" in decorator:
                assert list(await (await node.submit(scaled, 1)).result()) == expected, cell
    assert "fdn warning" not in caplog.text


@pytest.mark.parametrize(("names", "value"), [({"__file__": "script.py"}, "10"), ({}, "(it for it in ())")])
@virtual
async def test_a_worker_that_must_keep_its_copy_causes_a_warning(names, value, caplog):
    cells = notebook(f"{SCALED}\napp.service('scaled', processes=1)(scaled)", **names)
    async with Cluster(1, app=cells["app"]) as cluster:
        run(cells, "scaled(0); options['offset'] = 0")
        assert await cluster[0].call("scaled", 1) == [1, 1]
        assert "fdn warning" not in caplog.text
        run(cells, f"scale = {value}")
        assert await cluster[0].call("scaled", 1) == [1, 2]
    assert "the variable scale has changed" in caplog.text


@pytest.mark.parametrize(
    ("made", "distinct"),
    [
        ("numpy.random.default_rng()", 4),
        ("numpy.random.default_rng(42)", 1),
        ("numpy.random.RandomState(42)", 1),
        ("random.Random()", 1),
    ],
)
@virtual
async def test_copies_of_a_random_generator_differ_or_cause_a_warning(made, distinct, caplog):
    cells = notebook(f"import numpy, random\nrng = {made}\ndef draw(): return rng.random()")
    async with Cluster(1) as cluster:
        executor = cluster[0].executor(local=True, processes=1)
        drawn = [await asyncio.wrap_future(executor.submit(cells["draw"])) for _ in range(4)]
    assert (len(set(drawn)), drawn[0]) == (distinct, cells["draw"]())
    assert ("generator_copied" in caplog.text) == (distinct == 1)


@virtual
async def test_a_new_local_executor_has_the_present_directory(tmp_path, monkeypatch):
    async with Cluster(1) as cluster:

        async def in_new_executor(function):
            return await asyncio.wrap_future(cluster[0].executor(local=True, processes=1).submit(function))

        assert await in_new_executor(os.getpid) == await in_new_executor(os.getpid)
        monkeypatch.chdir(tmp_path)
        assert await in_new_executor(os.getcwd) == os.getcwd()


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
