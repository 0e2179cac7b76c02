"""A function that holds the interpreter lock is a problem with its name, although it uses no processor time."""

import ctypes
import time

import fdn
import fdn.sync
from fdn.metrics.interpreter import GilWatch


def test_the_problem_names_the_function_that_holds_the_gil():
    app = fdn.App("reports")

    @app.service("render")
    def render() -> None:
        ctypes.PyDLL(None).sleep(4)
        time.sleep(0.2)

    with fdn.sync.Node(app, bind="tcp://127.0.0.1:0") as node:
        node.call("render", timeout=60)
        (problem,) = [it for it in node.problems.ls() if it.kind == "gil_held"]
    assert ("render" in problem.sentence, "processes=" in problem.reason) == (True, True)


def test_a_holder_that_has_returned_is_named_unless_another_thread_has_computed():
    for has_computed, expected in ((False, "render"), (True, "other")):
        watch = GilWatch()
        watch.on_run("render", time.monotonic() - 4)
        watch.freezes.append((watch._long_runs[0][0], 4.0, "other", has_computed))
        assert watch.frozen_by(0.0) == {expected: 4.0}
