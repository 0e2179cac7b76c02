import time
import types
from pathlib import Path

from tests.unit.fdn.cli.failing_shop import failing_shop


def test_stacks_profile_and_live_calls(capsys, monkeypatch):
    with failing_shop(capsys) as (typed, _, node):
        assert "1 thread on n1 (1)" in typed("debug stacks --all")
        typed("debug profile --all --for 30ms --file out.svg")
        assert "test_stacks_profile_and_live_calls" in Path("out.svg").read_text()
        typed("debug profile --file absent/out.svg", 2)
        typed("debug profile --for 0", 2)
        clock = types.SimpleNamespace(sleep=lambda _: node.call("order", 0, timeout=60), monotonic=time.monotonic)
        monkeypatch.setattr("fdn.cli.debug_cluster.time", clock)
        shown = typed("debug trace pay --max 2 --for 1m amount<1 --values")
        assert shown.count('{"amount": 0.0, "password": "[redacted]"} -> 0.0') == 2
        assert "amount" not in typed("debug trace pay --max 1 --for 1m amount<1")
