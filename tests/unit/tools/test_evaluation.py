"""`tools eval` writes what the scorers read."""

import csv
import json

import pytest

from fdn.services.foresight.detectors import OutlierThresholds
from tools.benches.cross_validation import SeriesCategory, cross_validate
from tools.benches.evaluation import run
from tools.benches.scores import AlertTally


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


def test_a_category_has_no_say_in_the_thresholds_that_score_it():
    def tallies(*found, false_alarms=0):
        counts = {"windows": 10, "blocks": 10, "false_alarms": false_alarms, "normal_days": 1}
        return {SeriesCategory("nab", str(at)): AlertTally(found=it, **counts) for at, it in enumerate(found)}

    noisy, first, second = (OutlierThresholds(iqrs, 1) for iqrs in (1, 2, 3))
    result = cross_validate({noisy: tallies(10, 10, false_alarms=1), first: tallies(8, 2), second: tallies(2, 10)})
    assert result["chosen"] == second._asdict()
    assert (result["in_sample"]["nab"]["recall"], result["cross_validated"]["nab"]["recall"]) == (0.6, 0.2)


def test_cross_validation_replays_each_category_and_fails_if_it_chooses_other_thresholds(tmp_path, capsys):
    rows = (f"2024-03-01 00:{at:02}:00,{99 if at == 40 else 5 + at % 4}" for at in range(60))
    text = "\n".join(["timestamp,value", *rows])
    for folder in (tmp_path / "cloudmon", tmp_path / "nab"):
        (folder / "a").mkdir(parents=True)
        (folder / "a/x.csv").write_text(text)
        (folder / "windows.json").write_text(json.dumps({"a/x.csv": [["2024-03-01 00:40:00"] * 2]}))
    assert run(["--cross-validate", "--data", str(tmp_path), "--json"]) == 1
    found = json.loads(capsys.readouterr().out)
    assert (found["folds"], found["cross_validated"]["nab"]["balanced_accuracy"]) == (2, 1)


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
