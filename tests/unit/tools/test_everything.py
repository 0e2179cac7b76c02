"""The verdicts of `soak everything` can fail."""

import asyncio
import gc
import itertools
import sys
import types

import pytest

from fdn.testing import virtual
from tools.soaks.everything import census, growth
from tools.soaks.everything.app import LEDGER
from tools.soaks.everything.command import busy_verdict
from tools.soaks.everything.growth import LEAK_BYTES_MAX, Weighing, judge_growth
from tools.soaks.everything.recovery import RateRecord
from tools.soaks.everything.slopes import slope_of
from tools.soaks.everything.tables import TableLimit
from tools.soaks.everything.traffic import ClientTraffic


def test_only_a_steady_rise_has_an_interval_above_zero():
    hours = [1, 2, 3, 4, 5]
    assert slope_of(hours, [2, 4, 5, 4, 5]) == {"mean": 4, "per_hour": 0.6, "low": -0.299, "high": 1.499}
    assert slope_of(hours, [1, 2.1, 2.9, 4, 5])["low"] > 0
    assert slope_of(hours[:2], [1, 2]) is None


class Planted:
    __module__ = "fdn.planted"

    def __init__(self):
        self.alias = self.ring = []
        self.kept = {}
        self.buffer = bytearray()


def contents(each):
    return [it for it in gc.get_referents(each) if not isinstance(it, type)]


def heap_of(planted):
    """Weigh one object, because a walk through the heap of a whole test run takes seconds."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(census, "gc", types.SimpleNamespace(get_objects=lambda: [planted], get_referents=contents))
        modules = {"planted": planted}
        patch.setattr(census, "sys", types.SimpleNamespace(modules=modules, getsizeof=sys.getsizeof))
        return census.weigh_heap(["Planted.ring"])


@pytest.mark.parametrize(
    ("operate", "leaks", "over_limit"),
    [
        (lambda it, number: it.ring.append(bytes(500)) if number % 2 else None, "", []),
        (lambda it, number: it.ring.append(number), "", ["Planted.ring"]),
        (lambda it, number: it.ring.append(bytes(5000)) if number % 2 else None, "", ["Planted.ring"]),
        (lambda it, number: it.kept.setdefault(f"{number:030}"), "Planted.kept", []),
        (lambda it, number: it.buffer.extend(bytes(100)), "Planted.buffer", []),
    ],
    ids=["a filling table", "too many entries", "too many bytes", "untracked keys", "one growing buffer"],
)
def test_a_filling_table_passes_and_a_leak_of_100_bytes_fails(operate, leaks, over_limit, monkeypatch):
    monkeypatch.setattr(growth, "TABLES", {"Planted.ring": TableLimit(4000, 4_000_000)})
    planted, weighings = Planted(), []
    for number in range(1, 6001):
        operate(planted, number)
        if number % 1000 == 0:
            weighings.append(Weighing(number, {"n1": heap_of(planted)}, {}))
    heap = judge_growth(weighings)["heaps"]["n1"]
    assert (heap["bytes_per_operation"] > LEAK_BYTES_MAX, heap["over_limit"]) == (bool(leaks), over_limit)
    assert not leaks or next(iter(heap["grown_most"])) == leaks


@pytest.mark.parametrize(("bytes_per_operation", "fails"), [(0, False), (1000, False), (6000, True)])
def test_a_busy_run_fails_on_a_leak_that_only_resident_memory_shows(bytes_per_operation, fails):
    censuses = {it: census.Census([], {}, 80_000_000 + it * bytes_per_operation) for it in range(1000, 7000, 1000)}
    judged = judge_growth([Weighing(operations, {"n1": it}, {}) for operations, it in censuses.items()])
    assert ("heaps.n1.resident_growth" in busy_verdict(judged)) is fails


def test_a_bounded_file_may_fill_and_no_other_file_may_grow():
    def disk(name, size):
        return judge_growth([Weighing(it, {}, {name: it * size}) for it in range(1000, 7000, 1000)])["disk"]

    assert [disk(name, 100)["bytes_per_operation"] for name in ("consensus/log.sqlite", "streams.db")] == [0, 100]
    assert [disk("consensus/log.sqlite", size)["over_limit"] for size in (100, 100_000)] == [[], ["consensus/*"]]
    assert judge_growth([Weighing(1, {}, {})] * 9)["disk"]["bytes_per_operation"] is None


@pytest.mark.parametrize(("slow_s", "recovery_s"), [(0, 5), (20, 24), (40, 44), (None, None)])
def test_a_rate_that_returns_late_fails(slow_s, recovery_s):
    record = RateRecord()
    rates = [100] * 200 + [30] * (slow_s or 0) + [30 if slow_s is None else 100] * 50
    for second, total in enumerate(itertools.accumulate(rates)):
        if second == 200:
            record.on_fault_ended("cut")
        record.on_second(total)
    summary = record.summary()
    assert summary["after"][0]["recovery_s"] == pytest.approx(recovery_s, abs=1)
    assert ("rate.after.0.recovery_s" in busy_verdict({"rate": summary})) == (slow_s not in (0, 20))


@virtual
async def test_releases_that_are_due_faster_than_they_finish_form_no_backlog(tmp_path, monkeypatch):
    class SlowClient:
        step = 0

        def config(self, section):
            return self

        async def set(self, step, why):
            await asyncio.sleep(3)
            self.step = step

        async def call(self, service, retry):
            return self.step

    monkeypatch.chdir(tmp_path)
    client, stop = SlowClient(), asyncio.Event()
    traffic = ClientTraffic(client, SlowClient, scale=20, window=256)
    traffic._rates = {"config": 0.05}
    asyncio.get_running_loop().call_later(600, stop.set)
    await traffic.run(stop)
    assert client.step > 590
    assert not traffic.figures.failed
    assert not LEDGER.check()["unfinished"]
