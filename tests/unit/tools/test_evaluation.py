"""`tools eval` writes what the scorers read."""

import csv
import json

import pytest

from tools.benches.evaluation import run


def evaluate(kind, folder, values, out, **described):
    (folder / "set").mkdir()
    rows = (f"2024-03-01 {at // 60:02}:{at % 60:02}:00,{value}" for at, value in enumerate(values))
    (folder / "set/a.csv").write_text("\n".join(["timestamp,value", *rows]))
    for name, content in described.items():
        (folder / f"set/{name}.json").write_text(json.dumps(content))
    assert run([kind, "--set", str(folder / "set"), "--out", str(folder / out)]) == 0
    path = folder / out if kind == "failure" else folder / out / "a.csv"
    return list(csv.DictReader(path.read_text().splitlines()))


def test_each_observation_gets_an_alert_column(tmp_path):
    rows = evaluate("anomaly", tmp_path, [5, 6] * 30 + ["", 50, 5], "out")
    assert [row["alert"] for row in rows] == ["0"] * 61 + ["1", "0"]


def test_each_origin_gets_its_forecasts(tmp_path):
    rows = evaluate("forecast", tmp_path, range(100), "out", series={"a.csv": {"horizon": 3, "season": 10}})
    assert [int(row["origin"]) for row in rows] == list(range(20, 97))
    assert [float(rows[-1][name]) for name in ("f1", "fh", "peak", "p90")] == pytest.approx([97, 99, 99, 99])


def test_a_warning_names_its_metric_and_its_lead_time(tmp_path):
    first = evaluate("failure", tmp_path, range(100), "out.csv", limits={"value": {"limit": 100}})[0]
    assert (first["episode"], first["metric"], float(first["eta_minutes"])) == ("a.csv", "value", pytest.approx(19))


def test_a_folder_without_series_is_refused(tmp_path):
    with pytest.raises(SystemExit, match="2"):
        run(["anomaly", "--set", str(tmp_path), "--out", str(tmp_path / "out")])
