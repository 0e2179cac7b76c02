"""The commands of "Coming from Celery" work as typed on three hosts, each with its own address and disk."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from fdn.hosting.processes.launcher import launch
from fdn.testing import eventually
from tests.docs.snippets import ROOT, blocks, commands
from tools.testing.hosts import Network, missing

pytestmark = pytest.mark.slow

HOSTS = ("n1", "n2", "n3")


def test_tasks_a_chain_and_a_chord_run_on_three_hosts_and_after_the_loss_of_one(tmp_path):
    if reason := missing():
        pytest.skip(reason)
    page = blocks(ROOT / "docs/how-to/coming-from-celery.md")
    (export,), starts, submissions = (list(commands(it)) for it in page if it.language == "console" and not it.mark)
    with contextlib.closing(Network(HOSTS)) as network, contextlib.ExitStack() as running:

        def terminal(host, command):
            home = tmp_path / host
            clean = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(home)}
            return {"args": network.on(host, "sh", "-c", f"{export[0]}; exec {command}"), "cwd": home, "env": clean}

        def submit_on(host):
            for command, shown in submissions:
                done = subprocess.run(**terminal(host, command), capture_output=True, text=True, timeout=100)
                assert (done.returncode, done.stdout) == (0, shown), done.stderr

        for number, host in enumerate(HOSTS, 1):
            network.readdress(host, f"10.0.0.{number}")
            (tmp_path / host).mkdir()
            for file in (it for it in page if it.mark == "file"):
                (tmp_path / host / file.name).write_text(file.text)
        nodes = {}
        for host, (command, _) in zip(HOSTS, starts, strict=True):
            log = running.enter_context((tmp_path / host / "log").open("w"))
            options = terminal(host, command)
            nodes[host] = running.enter_context(launch(options.pop("args"), **options, stdout=log, stderr=log))
        logs = [tmp_path / host / "log" for host in HOSTS]
        eventually("the nodes run", lambda: all(" runs at " in log.read_text() for log in logs), 100)
        submit_on("n3")
        nodes["n1"].kill()
        submit_on("n2")
