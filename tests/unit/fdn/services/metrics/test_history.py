import math
import random
import zlib

import msgspec
import pytest

from fdn.metrics.distribution import Distribution
from fdn.metrics.query import MetricsQuery
from fdn.metrics.readings import MetricValues
from fdn.metrics.settings import MetricsSettings
from fdn.services.metrics.history import MetricsHistory
from fdn.services.metrics.query_evaluation import MetricsInterval, select

KEEP_S = MetricsSettings().history_s
ONE = {"hits": MetricValues("counter", {(): 1})}


def fill(folder, starts, seconds=10, readings=ONE, bytes_max=2**26, keep_s=KEEP_S):
    history = MetricsHistory(folder, bytes_max, keep_s)
    for start in starts:
        history.append(MetricsInterval(start, start + seconds, readings))
    return history


def read(history, since=-1):
    return list(history.read(since, math.inf, bool, history.newest))


def hits(history, since=-1):
    return [each.readings["hits"].series[()] for each in read(history, since)]


def test_the_last_hour_is_detailed_and_nothing_counts_twice_across_a_restart(tmp_path):
    fill(tmp_path, range(0, 2000, 10))
    history = fill(tmp_path, range(2000, 6000, 10))
    assert hits(history, since=2400) == [1] * 360
    assert hits(history) == [180, 180] + [1] * 240


@pytest.mark.long
def test_thirty_days_are_kept_in_a_fixed_number_of_files(tmp_path):
    history = fill(tmp_path, range(0, 31 * 86_400, 1800), 1800)
    assert sum(hits(history, since=86_400)) == 30 * 48
    assert len(list(tmp_path.iterdir())) == 1807


@pytest.mark.long
def test_a_shorter_history_removes_older_files_and_counts_each_interval_once(tmp_path):
    fill(tmp_path, range(0, 9000, 10))
    history = fill(tmp_path, range(9000, 12_000, 10), keep_s=3600)
    assert sum(hits(history)) == (12_000 - 5400) // 10
    assert len(list(tmp_path.iterdir())) == 366 + 3


def test_a_damaged_file_costs_one_interval_and_a_clock_jump_none(tmp_path, caplog):
    fill(tmp_path, [10**9, 0, 10])
    next(tmp_path.glob("detail-3-*")).write_bytes(b"\0" * 9)
    assert sum(hits(fill(tmp_path, [20]))) == 3
    assert "unreadable" in caplog.text


def test_a_coarse_interval_keeps_peaks_also_from_the_first_format(tmp_path):
    first_format = msgspec.msgpack.encode({"heap": ["gauge", {(): 374}, ""]})
    (tmp_path / "detail-1-0-10000.v1").write_bytes(zlib.compress(first_format))
    fill(tmp_path, [10, 1800], readings={"heap": MetricValues("gauge", {(): 20})})
    for path in tmp_path.glob("detail-[12]-*"):
        path.unlink()
    coarse = read(fill(tmp_path, []))[0].readings["heap"]
    assert (coarse.series[()], coarse.range_of(())) == (20, (20, 374))


def test_history_stays_in_memory_while_writes_fail(tmp_path, caplog):
    (tmp_path / "file").touch()
    assert hits(fill(tmp_path / "file", [0, 10])) == [1, 1]
    assert caplog.text.count("cannot be written") == 1


@pytest.mark.parametrize(("share", "counts"), [(400, [3000]), (40, [])])
def test_an_interval_stays_within_its_share(tmp_path, caplog, share, counts):
    rng, samples = random.Random(1), Distribution()
    for _ in range(3000):
        samples.add(rng.lognormvariate(0, 2))
    readings = ONE | {"size": MetricValues("histogram", {(): samples})}
    (stored,) = read(fill(tmp_path, [0], readings=readings, bytes_max=1807 * share))
    assert stored.readings.pop("hits") == ONE["hits"]
    assert [sum(each.series[()].positive.values()) for each in stored.readings.values()] == counts
    assert next(tmp_path.iterdir()).stat().st_size <= share
    assert "history_bytes_max" in caplog.text


@pytest.mark.parametrize(("bytes_max", "is_coarse"), [(2**26, False), (2**20, True)])
def test_a_series_says_whether_the_history_has_merged_its_buckets(bytes_max, is_coarse):
    samples = Distribution()
    for number in range(1, 2000):
        samples.add(1.01**number, number)
    history = fill(None, [0], readings={"size": MetricValues("histogram", {(): samples})}, bytes_max=bytes_max)
    (series,) = select(MetricsQuery(), history.read(-1, math.inf, bool, history.newest), lambda name, labels: {})
    assert (series.bucket_width > 1) == is_coarse
