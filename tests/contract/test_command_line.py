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
