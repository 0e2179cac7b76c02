import json

from fdn.bench import telemetry
from fdn.cli.root import run


def test_bench_telemetry_prints_and_saves_the_figures(capsys, monkeypatch, tmp_path):
    monkeypatch.setattr(telemetry, "measure_telemetry", lambda rounds: {"added_ns": rounds})
    assert run(["bench", "telemetry", "--rounds", "2", "--json", "--save", str(tmp_path / "a")]) == 0
    assert json.loads(capsys.readouterr().out) == json.loads((tmp_path / "a").read_text()) == {"added_ns": 2}
