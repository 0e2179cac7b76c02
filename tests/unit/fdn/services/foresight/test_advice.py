"""Each rule, with a measurement that triggers it and one that does not."""

import pytest

from fdn.metrics.query import MetricSeries
from fdn.runtime.diagnostics.stall_watch import LoopStall
from fdn.services.foresight.advice_rules import (
    InlineHandler,
    KeyLoad,
    NodeProfile,
    WorkerLoad,
    advice_for_cluster,
    advice_for_node,
)

LINE = "price (shop.py:12)"
QUEUED = [WorkerLoad("mail", "concurrency", 4, [12] * 10)]


def inline(median_s):
    return [InlineHandler("shop.price", "shop", "price (shop.py:10)", 50, median_s)]


@pytest.mark.parametrize(
    ("measured", "rule", "change"),
    [
        ({"inline": inline(0.03), "blocked_s": {LINE: 1.0}}, "blocking_handler", "threads=8 on the service shop"),
        ({"inline": inline(0.001)}, "", ""),
        ({"blocked_s": {LINE: 1.5}, "workers": QUEUED}, "blocking_handler", LINE),
        ({"blocked_s": {LINE: 0.05}}, "", ""),
        ({"stalls": [LoopStall(1, 0.7, f"{LINE}, called from x")] * 2}, "blocking_handler", LINE),
        ({"stalls": [LoopStall(1, 0.7, LINE)]}, "", ""),
        ({"stalls": [LoopStall(1, 5, "get_code (<frozen importlib._bootstrap>:9)")]}, "", ""),
        ({"workers": QUEUED}, "too_few_workers", "concurrency=18 on the service mail"),
        ({"workers": QUEUED, "cores": 0.95}, "too_few_instances", "more instances of mail"),
        ({"workers": [WorkerLoad("mail", "concurrency", 4, [40, 20, 4, 0, 0])]}, "", ""),
        ({"workers": [WorkerLoad("mail", "threads", 4, [0], [(10, 3.9, 0.1)] * 2)]}, "too_few_workers", "threads=8"),
        ({"workers": [WorkerLoad("mail", "threads", 4, [0], [(10, 2, 0.1)] * 9)]}, "", ""),
        ({"keys": [KeyLoad("cart", "u7", 9, 20, 25, 0.2)]}, "hot_key", "'u7' of cart"),
        ({"keys": [KeyLoad("cart", "u7", 0, 20, 25, 0.2)]}, "", ""),
        ({"keys": [KeyLoad("cart", "u7", 9, 20, 2000, 0.9)]}, "", ""),
    ],
)
def test_rules_of_a_node(measured, rule, change):
    found = advice_for_node(NodeProfile(node="n1", watch_s=2, **measured))
    assert [(it.rule, change in it.change) for it in found] == [(rule, True)] * bool(rule)


def series(name, value, at=0, **labels):
    return MetricSeries(name=f"fdn_{name}", kind="gauge", at=at, value=value, max=value, labels=labels)


def lock(waiters, kind="lock"):
    return [series(name, waiters, kind=kind, lock="stock") for name in ("lock_waiters", "lock_wait_seconds")]


def calls(*counts, late_s=0):
    labels = {"service": "orders", "direction": "in"}
    return [series("messages_total", it, late_s * at, node=f"n{at}", **labels) for at, it in enumerate(counts)]


def tasks(waiting_s, runs):
    return [series("task_oldest_waiting_seconds", waiting_s, task="mail"), series("task_runs_total", runs, task="mail")]


@pytest.mark.parametrize(
    ("found", "advised"),
    [
        (lock(9), [("hot_key", "lock:stock")]),
        (lock(1), []),
        (lock(9, "election"), []),
        (calls(900, 100, 120), [("hot_instance", "orders")]),
        (calls(900, 700, 800), []),
        (calls(900, 100, late_s=200), []),
        (tasks(40, 100), [("too_few_workers", "task:mail")]),
        (tasks(1, 100), []),
        (tasks(40, 0), []),
    ],
)
def test_rules_of_the_cluster(found, advised):
    assert [(it.rule, it.subject) for it in advice_for_cluster(found)] == advised
