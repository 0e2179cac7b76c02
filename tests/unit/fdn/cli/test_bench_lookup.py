import json

import pytest

from fdn.cli.root import run

SMALL = ["--services", "3", "--instances", "9", "--duration", "100ms"]


def test_bench_lookup_reports_as_json_and_as_text(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["bench", "lookup", *SMALL, "--json"]) == 0
    assert {"name", "capability"} <= json.loads(capsys.readouterr().out).keys()
    assert run(["bench", "lookup", *SMALL]) == 0
    out, err = capsys.readouterr()
    assert "where a call may go" in out
    assert "9 instances of 3 services" in err
