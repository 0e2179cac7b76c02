import contextlib
import types

import fdn
from tests.unit.fdn.cli.failing_shop import failing_shop


def test_follow_prints_the_tail_and_then_each_new_line_once(capsys, monkeypatch):
    with failing_shop(capsys) as (typed, trace_id, node):
        own, failure = typed("logs pay").splitlines()[:2]
        assert own.endswith(f"n1/pay warning shop: refusing -1.0  trace={trace_id}")
        assert failure.endswith(f"the last to pay: ValueError: negative: -1.0  trace={trace_id}")
        assert "refusing" not in typed("logs n1 --level error")
        amounts = [-3, -2]

        def order(seconds):
            if not amounts:
                raise KeyboardInterrupt
            with contextlib.suppress(fdn.RemoteError):
                node.call("order", amounts.pop(), timeout=60)

        monkeypatch.setattr("fdn.services.debug.commands.time", types.SimpleNamespace(sleep=order))
        lines = [line for line in typed("logs pay -f").splitlines() if " shop: " in line]
        assert [line.split()[-2] for line in lines] == ["-1.0", "-2.0", "-3.0"]
