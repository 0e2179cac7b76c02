import json
from pathlib import Path
from typing import Any

import click
import pytest

from fdn.cli import bench_options
from fdn.cli.bench_options import BenchReporter
from fdn.cli.options import Invocation


def test_a_size_has_a_unit_or_none() -> None:
    assert (bench_options.size("100"), bench_options.size("8MiB")) == (100, 8 * 2**20)
    with pytest.raises(click.BadParameter):
        bench_options.size("many")


def test_a_running_cluster_is_not_measured() -> None:
    invocation = Invocation()
    bench_options.refuse_running_cluster(invocation)
    invocation.context = "up"
    with pytest.raises(click.UsageError, match="processes of its own"):
        bench_options.refuse_running_cluster(invocation)


def test_figures() -> None:
    assert [bench_options.number(value) for value in (1234, 1.5, 1234.5)] == ["1,234", "1.50", "1,234"]


def test_a_result_is_kept(tmp_path: Path) -> None:
    shown: list[Any] = []
    keep = BenchReporter(tmp_path / "kept.json", None, 0.8)
    assert keep.emit(Invocation(), {"calls_per_s": 7}, lambda: shown.append(1)) == 0
    assert json.loads((tmp_path / "kept.json").read_text()) == {"calls_per_s": 7}
    assert shown == [1]
    with pytest.raises(click.BadParameter, match="there is no folder"):
        BenchReporter.from_options({"save": tmp_path / "none" / "kept.json", "baseline": None, "floor": 0.8})


@pytest.mark.parametrize(
    ("result", "status"),
    [({"calls_per_s": 9}, 0), ({"calls_per_s": 7}, 10), ({"calls_per_s": None}, 10), ({"casts_per_s": 99}, 10)],
)
def test_a_baseline_is_missed_by_a_low_rate_and_by_a_missing_one(result: dict[str, Any], status: int) -> None:
    assert BenchReporter(None, {"calls_per_s": 10}, 0.8).emit(Invocation(), result, lambda: None) == status


def test_progress_is_for_people(capsys: pytest.CaptureFixture[str]) -> None:
    bench_options.progress()("round 1")
    assert capsys.readouterr().err == ""
