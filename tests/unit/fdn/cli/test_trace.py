import json

import fdn
import fdn.sync
from fdn.cli.root import run
from tests.unit.fdn.cli.failing_shop import failing_shop


def test_a_failed_call_is_listed_shown_and_exported(capsys):
    with failing_shop(capsys) as (typed, trace_id, _):
        assert trace_id in typed("trace errors pay")
        assert trace_id not in typed("trace ls pa")
        shown = typed(f"trace show {trace_id[:8].upper()}")
        assert shown.index("\n  pay ") < shown.index('await node.call("pay"') < shown.index("raise ValueError")
        assert f'"traceId": "{trace_id}"' in typed("trace export")
        typed("trace show xyz", 2)


def test_a_clients_call_into_two_clusters_is_one_tree(capsys):
    with failing_shop(capsys) as (_, _, west), fdn.sync.Client(west.endpoint, timeout=60) as far:
        app = fdn.App()

        @app.service("buy", threads=1)
        def buy() -> str:
            return far.call("order", 0)

        with fdn.sync.Node(app, name="n1") as east, fdn.sync.Client(east.endpoint, timeout=60) as client:
            assert run(["context", "add", "west", west.endpoint]) == 0
            capsys.readouterr()
            line = f"trace show {client.call('buy')} --also west --json --timeout 60 -j {east.endpoint}"
            assert run(line.split()) == 0
    calls = [it for it in json.loads(capsys.readouterr().out)["spans"] if it["transit_ms"] is not None]
    assert [(it["depth"], it["node"]) for it in calls] == [(0, "n1"), (1, "west/n1"), (2, "west/n1")]
