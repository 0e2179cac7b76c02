import json

import pytest

import fdn.sync
from fdn.cli.root import run


def test_a_command_for_each_item(agreed: fdn.sync.Node, capfd: pytest.CaptureFixture[str]):
    assert run(["queue", "put", "cli", "4711"]) == 0
    assert run(["queue", "run", "cli", "--", "false"]) == 1
    capfd.readouterr()
    assert run(["queue", "ls", "cli", "--json"]) == 0
    assert json.loads(capfd.readouterr().out) == [{"name": "cli", "items": 1, "held": 0, "waits": 0}]
    assert run(["queue", "run", "cli", "--", "sh", "-c", "echo $FDN_ITEM"]) == 0
    assert capfd.readouterr().out == "4711\n"
    assert agreed.queue("cli").size() == 0
    assert run(["queue", "run", "cli", "--wait", "0", "--", "true"]) == 8


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(
    ("value", "failures"), [(b"x" * 131_063, 0), (b"a\0b", 0), (b"x" * 131_062, 2)], ids=["large", "zero", "fails"]
)
def test_one_item_never_stops_a_queue(agreed, capfd, value, failures):
    name = f"poisoned{len(value)}"
    for item in (value, b"next"):
        agreed.queue(name).put(item)
    take = ["queue", "run", name, "--tries", "2"]
    statuses = [run([*take, "--", "sh", "-c", 'test "$FDN_ITEM" = next']) for _ in range(failures + 1)]
    assert statuses == [1] * failures + [0]
    assert run(["queue", "ls", name, "--json"]) == 0
    assert [(row["name"], row["items"]) for row in json.loads(capfd.readouterr().out)] == [(f"{name}.failed", 1)]
    assert run(["queue", "retry", name]) == 0
    capfd.readouterr()
    assert run([*take, "--file", "--", "sh", "-c", 'cat "$FDN_ITEM_FILE"; echo $FDN_ITEM_ATTEMPT']) == 0
    assert capfd.readouterr().out.encode() == value + b"1\n"
    assert agreed.queue(name).failed().size() == 0
