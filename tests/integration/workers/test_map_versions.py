"""`map` and executors use only the nodes that have the caller's code."""

import asyncio
import subprocess
import sys

import pytest

import fdn
from fdn.testing import Cluster, virtual
from fdn.workers.code_digest import CodeDigest, digest_of

CELL = """
app = fdn.App("sweep")

def helper():
    return {answer}

@app.{decorator}
async def score(x: int):
    await asyncio.sleep(0.1)
    return helper(), HOST
"""


def loaded(decorator, answer, host):
    module = {"__name__": "sweep", "fdn": fdn, "asyncio": asyncio, "HOST": host}
    exec(CELL.format(decorator=decorator, answer=answer), module)  # noqa: S102
    return module


@pytest.mark.parametrize("decorator", ["service('score')", "task(name='score', slots=2)"])
@virtual
async def test_only_the_nodes_with_the_callers_code_run_it(decorator):
    async with Cluster(1) as cluster:
        for answer, host in ((1, "old"), (2, "a"), (2, "b")):
            await cluster.start("", loaded(decorator, answer, host)["app"])
        await asyncio.sleep(2)
        executor = cluster[0].executor()
        for answer, hosts in ((1, {"old"}), (2, {"a", "b"})):
            score = loaded(decorator, answer, "caller")["score"]
            assert {host async for _, host in cluster[0].map(score, range(60))} == hosts
            assert (await asyncio.wrap_future(executor.submit(score, 0)))[1] in hosts
        score = loaded(decorator, 3, "caller")["score"]
        for refused in (anext(cluster[0].map(score, [0])), asyncio.wrap_future(executor.submit(score, 0))):
            with pytest.raises(fdn.VersionMismatch, match="no node has the caller's version"):
                await refused
        assert {host async for _, host in cluster[0].map("score", range(60))} == {"old", "a", "b"}
        await cluster.start("", loaded(decorator, 3, "new")["app"])
        await cluster.settle()
        assert (await asyncio.wrap_future(executor.submit(score, 0)))[1] == "new"


@virtual
async def test_an_idle_executor_notices_a_restart_with_other_code():
    async with Cluster(1) as cluster:
        await cluster.start("worker", (module := loaded("service('score')", 1, "old"))["app"])
        await cluster.settle()
        executor = cluster[0].executor()
        for _ in range(2):
            assert (await asyncio.wrap_future(executor.submit(module["score"], 0)))[0] == 1
            await asyncio.sleep(1)
        await cluster.stop("worker")
        await cluster.start("worker", loaded("service('score')", 2, "new")["app"])
        await asyncio.sleep(2)
        with pytest.raises(fdn.VersionMismatch):
            await asyncio.wrap_future(executor.submit(module["score"], 0))


def test_workers_with_an_outdated_copy_of_a_modules_variable_come_second():
    module = loaded("service('score')", 1, "before")
    copied = digest_of(module["score"], has_variables=True)
    assert digest_of(module["score"], has_variables=True).distance(copied) == 0
    module["HOST"] = "after"
    assert digest_of(module["score"], has_variables=True).distance(copied) == 1


PROGRAM = """
import os

import parts
from settings import OFFSET

FACTOR = 1
PROCESS = os.getpid()
UNUSED = 1

class Model:
    def run(self, x):
        return x * FACTOR

def score(x):
    return parts.scaled(Model().run(x)) + OFFSET, PROCESS

if __name__ == "__main__":
    from fdn.workers.code_digest import digest_of
    print(*digest_of(score), sep=",")
"""
FILES = {
    "sweep.py": PROGRAM,
    "parts.py": "from units import scaled",
    "units.py": "def scaled(x): return x",
    "settings.py": "OFFSET = 0",
}


def test_a_node_with_another_constant_class_or_helper_module_comes_second(tmp_path):
    def digest(before="", after=""):
        for name, text in FILES.items():
            (tmp_path / name).write_text(text.replace(before, after))
        output = subprocess.check_output([sys.executable, "-B", tmp_path / "sweep.py"], text=True, timeout=120)
        return CodeDigest(*output.strip().split(","))

    own = digest()
    assert own.distance(digest("UNUSED = 1", "UNUSED = 2  # a comment\n")) == 0
    for edit in ("FACTOR = 1", "x * FACTOR", "(x): return x", "OFFSET = 0"):
        assert 0 < own.distance(digest(edit, f"{edit} + 1")) < own.distance(CodeDigest()), edit
