"""The commands about tasks need only the permissions that the manual gives."""

import pytest

from fdn.cli.root import run
from fdn.testing import ProcessCluster
from tests.integration.parts.test_real_nodes import endpoint_of

pytestmark = pytest.mark.slow

APP = "tests.integration.task_tools.app:app"


def test_a_key_steers_and_signals_without_reading(monkeypatch, capfd):
    with ProcessCluster() as cluster:
        monkeypatch.chdir(cluster.folder)
        for name, value in cluster.environment.items():
            monkeypatch.setenv(name, value)
        for line in (
            "keys init",
            "keys issue n1",
            "keys issue hook --client",
            "acl set allow hook call fdn.task.deliver",
            "acl set allow hook write fdn.task/deliver",
        ):
            assert run(line.split()) == 0, capfd.readouterr()
        arguments = ("node", "run", "--json", "--bind", "tcp://127.0.0.1:0", "--alone", APP)
        node = cluster.spawn(*arguments, environment={"FDN_KEY_FILE": "keys/n1.key"})
        monkeypatch.setenv("FDN_JOIN", endpoint_of(node))
        monkeypatch.setenv("FDN_KEY_FILE", "keys/hook.key")
        for line, status, said in (
            ("submit deliver --id a --after 1h", 0, "a"),
            ("pause deliver", 0, "is paused"),
            ("signal a address home --name deliver", 0, ""),
            ("cancel a --name deliver", 0, "1 task cancelled"),
            ("cancel a --name deliver", 8, "not cancelled: a"),
            ("retry a --name deliver", 0, "1 task retried"),
            ("resume a --name deliver", 0, "0 workflows resumed"),
            ("resume deliver", 0, "is resumed"),
        ):
            capfd.readouterr()
            assert (run(["task", *line.split()]), said in "".join(capfd.readouterr())) == (status, True), line
        assert run(["task", "show", "a", "--name", "deliver"]) != 0
        assert "read" in capfd.readouterr().err
