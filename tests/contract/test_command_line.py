"""The command line takes the verbs and options of the Python API."""

import json

import click
import pytest

import fdn.sync
from fdn.cli.command_aliases import find_command
from fdn.cli.root import root, run
from tests.contract.app import app


@pytest.mark.parametrize(
    "words",
    "call, publish, subscribe, members, lock, semaphore, election, barrier, queue put, "  # noqa: SIM905
    "kv get, kv put, kv list, kv delete, kv txn, kv watch".split(", "),
)
def test_the_command_line_covers_the_methods_of_the_api(words):
    assert find_command(click.Context(root), words.split())[2] == []


def test_the_command_line_takes_headers_and_match(capsys):
    with fdn.sync.Node(app, bind="tcp://127.0.0.1:0", name="us") as node:
        words = f"call shapes.about -H a:b --key k --priority 1 --timeout 20s -j {node.endpoint} --match".split()
        assert run([*words, "zone=us"]) == 0
        assert json.loads(capsys.readouterr().out) == ["us", {"a": "b"}]
        assert run([*words, "zone=eu"]) != 0


def test_the_command_line_prints_each_instances_reply_or_error(capsys):
    def refuse():
        raise fdn.Conflict("planted")

    with (
        fdn.sync.Node(bind="tcp://127.0.0.1:0", name="us") as node,
        fdn.sync.Client(node.endpoint, timeout=20) as good,
        fdn.sync.Client(node.endpoint, timeout=20) as bad,
    ):
        words = f"request --all --timeout 20s -j {node.endpoint} work".split()
        assert run(words) == fdn.NotFound.code
        good.serve("work", lambda: [1, 2])
        assert run(words) == 0
        reply = {"instance": good.id, "reply": [1, 2]}
        assert json.loads(capsys.readouterr().out) == reply
        bad.serve("work", refuse)
        assert run(words) == fdn.Conflict.code
        printed = capsys.readouterr()
        error = {"instance": bad.id, "error": {"code": "conflict", "message": "planted"}}
        assert [*map(json.loads, printed.out.splitlines())] == sorted([reply, error], key=lambda it: it["instance"])
        assert "1 of 2 instance(s) failed" in printed.err
        assert run([*words, "--key", "k"]) == 2
