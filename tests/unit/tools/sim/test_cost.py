"""A small `sim cost`: idle things cost nothing, no work has grown by a tenth, and a planted scan shows."""

import concurrent.futures
import multiprocessing
import sys

import pytest

from fdn.consensus.machine.history import CLASS_BYTES_MAX, History
from fdn.services.streams.consumers import tail
from tools.sim.cost.command import compare, mark_regressions

# The executed lines on Python 3.14. Raise a figure only for work that is meant.
RECORDED = [
    {"dimension": "task-names", "phase": "idle", "n": 10, "at_n": 1_601_767},
    {"dimension": "task-names", "phase": "operation", "n": 10, "at_n": 37_339},
    {"dimension": "groups", "phase": "operation", "n": 8, "at_n": 40_510},
]


def test_no_work_grows_with_idle_things_or_since_its_record():
    check_work("task-names", ["idle", "operation"], 10)


def test_an_events_work_grows_neither_with_idle_groups_nor_since_its_record():
    check_work("groups", ["operation"], 8)


def check_work(dimension, phases, size):
    # A new process, because other tests import libraries, such as OpenTelemetry, that give a node more work.
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as fresh:
        rows = fresh.submit(compare, dimension, phases, size).result()
    mark_regressions(rows, RECORDED if sys.version_info < (3, 15) else [])
    assert [row for row in rows if row["verdict"] or row["at_n"] < 1000] == []


@pytest.mark.parametrize(("times", "verdict"), [(0.5, ""), (1.09, ""), (1.11, "regressed")])
def test_a_tenth_more_work_is_a_regression(times, verdict):
    rows = [row | {"at_n": times * row["at_n"], "verdict": ""} for row in RECORDED]
    mark_regressions(rows, RECORDED)
    assert {row["verdict"] for row in rows} == {verdict}


@pytest.mark.long
def test_an_event_that_wakes_every_group_is_found(monkeypatch):
    monkeypatch.setattr(tail, "_WAKE_ALL_MAX", 1000)
    [row] = compare("groups", ["operation"], 8)
    assert row["verdict"] == "superlinear"
    assert any("consumers" in function for function in row["grown"])


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("class_bytes_max", "verdict"), [(CLASS_BYTES_MAX, ""), (1 << 40, "unbounded")])
def test_a_table_that_keeps_every_value_is_found(class_bytes_max, verdict, monkeypatch):
    monkeypatch.setattr(History.__init__, "__defaults__", (0, class_bytes_max))
    [row] = compare("value-size")
    assert (row["verdict"], "KeyValue.value" in row["grown"]) == (verdict, bool(verdict))
