import pytest

import fdn
import fdn.sync
from fdn.cli.root import run
from fdn.keys.audit import entries
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.traces.shop import ask, back, started


@virtual
async def test_a_cursor_reads_each_log_line_once():
    async with Cluster() as cluster:
        n1, *_ = await started(cluster)
        answer = await ask(n1, "debug.logs", limit=0)
        for amount in (-1.0, -2.0):
            with fdn.trace() as span, pytest.raises(fdn.RemoteError):
                await n1.call("order", amount)
            answer = await ask(n1, "debug.logs", cursor=answer["cursor"], level=30)
            lines = [it for it in answer["lines"] if it["logger"] == "shop"]
            assert [(it["node"], it["service"], it["message"], it["trace_id"]) for it in lines] == [
                ("n3", "pay", f"refusing {amount}", span.trace_id)
            ]


def test_values_need_their_own_permission_and_are_audited(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    rules = ("acl set allow ops admin debug.>", "acl set allow ops admin values.count")
    for line in ("keys init", "keys issue n1", "keys issue ops --client", *rules):
        assert run(line.split()) == 0
    n1, ops = (str(next(tmp_path.rglob(f"{name}.key"))) for name in ("n1", "ops"))
    with (
        fdn.sync.Node(back, key_file=n1, audit_file=str(tmp_path / "audit"), bind="tcp://127.0.0.1:0") as node,
        fdn.sync.Client(node.endpoint, key_file=ops, timeout=60) as client,
    ):

        def tap(request, target):
            return client.call(request, {"id": target * 8, "target": target}, channel="coordination")["tapped"]

        with pytest.raises(fdn.Denied, match=r"values\.pay"):
            tap("fdn.debug.values", "pay")
        assert tap("fdn.debug.tap", "pay") == tap("fdn.debug.values", "count") == ["n1"]
    allowed = [(it["who"][:3], it["why"]) for it in entries(tmp_path / "audit") if it["what"] == "request allowed"]
    assert allowed == [("ops", "fdn.debug.values: admin values.count")]
