import json

import pytest

import fdn.sync
from fdn.cli.root import run


def test_a_shell_and_a_program_share_registers(agreed: fdn.sync.Node, capfd: pytest.CaptureFixture[str]):
    register = ["carts", "4711", "--replicas", f" {agreed.name},"]
    assert run(["quorum", "get", *register]) == fdn.NotFound.code
    assert run(["quorum", "put", *register, "-5", "--json"]) == 0
    row = agreed.quorum("carts", [agreed.name]).read("4711")
    assert json.loads(capfd.readouterr().out)["version"] == [*row.version]
    assert run(["quorum", "get", *register]) == 0
    assert capfd.readouterr().out == "-5\n"
    assert run(["quorum", "get", *register, "--json"]) == 0
    assert json.loads(capfd.readouterr().out)["said"] == {agreed.name: [*row.version]}
    assert run(["quorum", "put", *register, "x", "-w", "2"]) == fdn.BadRequest.code
