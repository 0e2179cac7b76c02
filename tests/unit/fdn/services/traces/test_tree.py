import pytest

from fdn.services.traces.tree import SpanRecord, assemble


def hop(name, parent, at, seconds, skew=0.0):
    """Both records of a call. Each span runs on its own node, whose clock is wrong by a multiple of `skew`."""
    return [
        SpanRecord("t", parent, "", "call.out", name, parent, name, at + skew * ord(parent), seconds, 0, ord(name)),
        SpanRecord("t", name, parent, "call.in", name, name, parent, at + skew * ord(name), seconds, 0, ord(name)),
    ]


CALLS = [("a", "_", 0, 10), ("b", "a", 1, 7), ("c", "a", 2, 5), ("d", "b", 2, 5)]


@pytest.mark.parametrize("skew", [0, 100, -100])
def test_the_critical_path_skips_parallel_work_regardless_of_the_clocks(skew):
    trace = assemble(record for call in CALLS for record in hop(*call, skew))
    assert [(it["target"], it["critical_ms"]) for it in trace["critical_path"]] == [("d", 5e3), ("a", 3e3), ("b", 2e3)]
    assert (trace["duration_ms"], trace["spans"][0]["waiting_ms"]) == (10_000, 7000)


@pytest.mark.parametrize("dead", "abcd")
def test_the_tree_keeps_its_shape_without_one_node(dead):
    spans = assemble(record for call in CALLS for record in hop(*call) if record.node != dead)["spans"]
    assert [(it["target"], it["depth"]) for it in spans] == [("a", 0), ("b", 1), ("d", 2), ("c", 1)]
    assert [it["target"] for it in spans if not it["recorded"]] == [dead]


def test_a_call_that_nobody_waited_for_is_not_critical():
    trace = assemble([*hop("a", "_", 0, 3), *hop("b", "a", 0.5, 2), *hop("c", "a", 0.4, 30)])
    assert [it["target"] for it in trace["critical_path"]] == ["b", "a"]


def test_a_cycle_of_parents_is_cut():
    assert len(assemble([*hop("a", "b", 0, 1), *hop("b", "a", 0, 1), *hop("c", "c", 0, 1)])["spans"]) == 3
