"""A function that holds the interpreter lock is a problem with its name, although it uses no processor time."""

import ctypes
import time

import pytest

import fdn
import fdn.sync


@pytest.mark.parametrize("rest_s", [0.2, 0])
def test_the_problem_names_the_function_that_holds_the_gil(rest_s):
    app = fdn.App("reports")

    @app.service("render")
    def render() -> None:
        ctypes.PyDLL(None).sleep(4)
        if rest_s:
            time.sleep(rest_s)

    with fdn.sync.Node(app, bind="tcp://127.0.0.1:0") as node:
        node.call("render", timeout=60)
        (problem,) = [it for it in node.problems.ls() if it.kind == "gil_held"]
    assert ("render" in problem.sentence, "processes=" in problem.reason) == (True, True)
