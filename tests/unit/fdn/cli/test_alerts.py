import json

import fdn.sync
from fdn.cli.root import run
from fdn.testing import eventually


def test_an_alert_from_listing_to_history(capsys, monkeypatch, tmp_path):
    alerts = {"rules": ["few: fdn_swim_members < 2 where status=alive by node"], "builtin": [], "command": "true"}
    with fdn.sync.Node(name="n1", bind="tcp://127.0.0.1:0", parts={"alerts": alerts}) as node:

        def typed(line, status=0):
            assert run(["alerts", *line.split(), "--join", node.endpoint, "--timeout", "30s"]) == status
            return capsys.readouterr().out

        eventually("the alert fires", lambda: json.loads(typed("ls --json")))
        monkeypatch.setenv("USER", "ann")
        typed("ack few -m soon")
        assert typed("silence n1 --for 2h") == typed("silence")
        head, text, _, look = typed("ls").splitlines()
        assert head.startswith("firing  warning  few:node=n1")
        assert head.endswith("acknowledged by ann, silenced")
        assert text == "  fdn_swim_members is 1 (node=n1)"
        assert look == "  look: fdn metrics query fdn_swim_members --where=status=alive --where=node=n1"
        assert json.loads(typed("silence n1 --end --json")) == []
        typed("silence --for 1h", 2)
        assert "; soon" in typed("history few --since 1h")
        assert "skipped" in typed("test")
        for command, status in ((f"touch {tmp_path}/ran", 0), ("false", 1)):
            monkeypatch.setenv("FDN_ALERTS__COMMAND", command)
            typed("test", status)
        assert (tmp_path / "ran").exists()


def test_validate_reads_the_rules(capsys, monkeypatch):
    monkeypatch.setenv("FDN_ALERTS__RULES", "deep: depth > 5 for ever")
    assert run(["config", "validate"]) == 2
    assert "expected a duration" in capsys.readouterr().err
