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


def test_an_episode_is_one_alert_however_high_it_rises(tmp_path):
    rows = evaluate("anomaly", tmp_path, [5, 6] * 30 + ["", 50, 5, 500, 5000] + [5, 6] * 60 + [50_000], "out")
    assert [at for at, row in enumerate(rows) if row["alert"] == "1"] == [61, 185]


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


def test_the_scores_are_printed(tmp_path, capsys):
    values = [5, 6, 7, 8] * 50
    for family in "ab":  # both have a spike at minute 100
        (tmp_path / family).mkdir()
        rows = (f"2024-03-01 {at // 60:02}:{at % 60:02}:00,{99 if at == 100 else it}" for at, it in enumerate(values))
        (tmp_path / family / "x.csv").write_text("\n".join(["timestamp,value", *rows]))
    windows = {"a/x.csv": [["2024-03-01 01:40:00"] * 2], "b/x.csv": [["2024-03-01 02:50:00"] * 2]}
    (tmp_path / "windows.json").write_text(json.dumps(windows))
    assert run(["anomaly", "--set", str(tmp_path), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)[tmp_path.name]
    assert found["recall"] == 0.5
    assert found["false_alarms_a_day"] == pytest.approx(1440 / 338, rel=0.01)


def test_patterns_from_normal_sessions_find_each_kind_of_departure(tmp_path, capsys):
    sessions = {"normal": "1 2 3", "unknown": "1 2 3 9", "twice": "1 1 2 3", "swapped": "2 1 3", "short": "1 2"}
    tables = {
        "train_normal": ["session,events", *(f"n{number},1 2 3" for number in range(20))],
        "test": ["session,events", *map(",".join, sessions.items())],
        "test_labels": ["session,abnormal", *(f"{name},{int(name not in ('normal', 'short'))}" for name in sessions)],
    }
    for name, lines in tables.items():
        (tmp_path / f"{name}.csv").write_text("\n".join(lines))
    assert run(["patterns", "--set", str(tmp_path), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)[tmp_path.name]
    assert {form: (it["precision"], it["recall"]) for form, it in found.items()} == {
        "count": (1, 0.667),
        "sequence": (1, 0.333),
        "absence": (0.5, 0.333),
        "all": (0.75, 1),
    }
