"""What holds for every command alike."""

import json

import pytest

from fdn.cli.root import run

# Commands that talk to a running node, with arguments that are in order.
TALKING = (
    ("members",),
    ("members", "n1"),
    ("info",),
    ("info", "n1"),
    ("join", "127.0.0.1:1"),
    ("leave", "--yes"),
    ("service", "ls"),
    ("service", "call", "math.add", "[1, 2]"),
    ("request", "math.add", "[1, 2]"),
    ("pub", "orders.eu", "1"),
    ("sub", "orders.>"),
)


@pytest.mark.parametrize("arguments", TALKING, ids=" ".join)
def test_no_cluster_is_unreachable(arguments: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    # Port 1 belongs to a service that nobody runs: the connection is refused.
    assert run([*arguments, "-j", "127.0.0.1:1", "--timeout", "2s"]) == 3
    out, err = capsys.readouterr()
    assert out == ""
    assert "tcp://127.0.0.1:1" in err
    assert "hint: start a cluster (fdn up), or name a node that runs: --join HOST:PORT" in err
    assert run([*arguments, "-j", "127.0.0.1:1", "--timeout", "2s", "--json"]) == 3
    assert json.loads(capsys.readouterr().err)["error"]["exit"] == 3
