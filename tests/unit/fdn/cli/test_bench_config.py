import json

from fdn.cli.root import run


def test_the_options_reach_the_measurement(capsys, monkeypatch):
    monkeypatch.setattr("fdn.bench.config.measure_config", lambda *given: {"given": given[:4]})
    assert run(["bench", "config", "--trials", "2", "--watch", "1m", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"given": [5, 300, 2, 60]}
