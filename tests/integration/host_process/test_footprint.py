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
NODE, FEATURES = "While a node runs", "While a feature is in use"
# For each program: the sections that list what it shows while it runs, and what it leaves.
PROGRAMS = {
    "client": ((), set()),
    "blocking client": ((), set()),
    "forked blocking client": ((), {"os._exit"}),
    "node": ((NODE,), {"warnings._warn_unawaited_coroutine"}),
    "features": ((NODE, FEATURES), {"warnings._warn_unawaited_coroutine"}),
    "worker": (("Worker processes",), set()),
}


def listed(*headings):
    """Return the names that begin the table rows of some sections."""
    sections = "".join(PAGE.read_text().split(f"## {it}\n")[1].split("\n## ")[0] for it in headings)
    return {name for row in re.findall(r"^\| `(.+?)`(?!, `|\w)", sections, re.MULTILINE) for name in row.split("`, `")}


@pytest.mark.long(keep_one_in=6)
@pytest.mark.slow
@pytest.mark.parametrize("kind", PROGRAMS)
def test_each_change_of_the_process_is_on_the_page(kind):
    with fdn.sync.Node(data_dir=":temp:") as node:
        command = [sys.executable, Path(__file__).with_name("programs") / "footprint.py", kind, node.endpoint]
        running, stopped = json.loads(subprocess.check_output(command, timeout=150))
    threads = {it for pattern in listed("Threads") for it in fnmatch.filter(running, f"thread {pattern}")}
    sections, lasting = PROGRAMS[kind]
    assert set(stopped) == lasting
    assert set(running) - lasting - threads == listed(*sections)


def test_the_page_lists_the_lasting_patches_that_the_programs_leave():
    registries = {"atexit", "threading", "os.register_at_fork"}  # Python does not show their handlers
    assert listed("Lasting changes") - registries == {it for _, lasting in PROGRAMS.values() for it in lasting}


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
