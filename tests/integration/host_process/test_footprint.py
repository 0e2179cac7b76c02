"""docs/reference/host-process.md lists all that a client or a node changes in its process."""

import fnmatch
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

import fdn.sync
from fdn.values.process_hooks import ProcessHooks

PAGE = Path(__file__).parents[3] / "docs/reference/host-process.md"


def listed(heading):
    """Return the first name in each table row of a section."""
    section = PAGE.read_text().split(f"## {heading}\n")[1].split("\n## ")[0]
    return set(re.findall(r"^\| `(.+?)`", section, re.MULTILINE))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["client", "blocking client", "node"])
def test_each_change_of_the_process_is_on_the_page(kind):
    with fdn.sync.Node(data_dir=":temp:") as node:
        command = [sys.executable, Path(__file__).with_name("programs") / "footprint.py", kind, node.endpoint]
        running, stopped = json.loads(subprocess.check_output(command, timeout=150))
    threads = {it for pattern in listed("Threads") for it in fnmatch.filter(running, f"thread {pattern}")}
    assert stopped == []
    assert set(running) - threads == (listed("While a node runs") if kind == "node" else set())


def test_a_later_wrapper_of_another_library_outlasts_the_hook():
    class Host:
        def callers(self):
            return ["host"]

    def around(method, host):
        return ["fdn", *method(host)]

    hooks = ProcessHooks()
    hooks.wrap_method(Host, "callers", around)
    wrapped = Host.callers
    Host.callers = lambda host: ["library", *wrapped(host)]
    for expected in (["library", "fdn", "host"], ["fdn", "library", "host"]):
        hooks.wrap_method(Host, "callers", around)
        assert Host().callers() == expected
        hooks.release()
        assert Host().callers() == ["library", "host"]
