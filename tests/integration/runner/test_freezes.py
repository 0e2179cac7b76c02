"""A function that holds the interpreter lock is a problem with its name, although it uses no processor time."""

import ctypes
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import fdn
import fdn.sync
from fdn.metrics.interpreter_pauses import GilWatch
from fdn.runner.run_hooks import call_with_hooks


def test_the_problem_names_the_function_that_holds_the_gil():
    app = fdn.App("reports")

    @app.service("render")
    def render() -> None:
        ctypes.PyDLL(None).sleep(4)
        time.sleep(0.2)

    with fdn.sync.Node(app, data_dir=":temp:") as node:
        node.call("render", timeout=60)
        (problem,) = [it for it in node.problems.ls() if it.kind == "gil_held"]
    assert ("render" in problem.sentence, "processes=" in problem.reason) == (True, True)


def test_a_handler_is_blamed_before_a_waiting_thread_that_has_computed_a_little(monkeypatch):
    def render():
        return sys._getframe()

    def bystander():
        return sys._getframe()

    with ThreadPoolExecutor(1) as pool:
        frames = {
            1: pool.submit(call_with_hooks, (), None, render, (), {}).result(),
            2: pool.submit(bystander).result(),
        }
    monkeypatch.setattr("fdn.metrics.interpreter_pauses._thread_times", lambda: {1: 0.0, 2: 0.01})
    watch = GilWatch()
    watch.report(frames, 4.0, 1.0)
    assert ["render" in name for name in watch.frozen_by(0.0)] == [True]


def test_a_holder_that_has_returned_is_named_unless_another_thread_has_computed():
    for has_computed, expected in ((False, "render"), (True, "other")):
        watch = GilWatch()
        watch.on_run("render", time.monotonic() - 4)
        watch.freezes.append((watch._long_runs[0][0], 4.0, "other", has_computed))
        assert watch.frozen_by(0.0) == {expected: 4.0}
