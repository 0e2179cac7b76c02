import json

import pytest

from tools.sim import partition_study
from tools.sim.partition_study import PARTITION
from tools.sim.study import StudyRequest


@pytest.fixture(scope="module")
def trace(tmp_path_factory):
    return tmp_path_factory.mktemp("study") / "trace.jsonl"


@pytest.fixture(scope="module")
def result(trace):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(partition_study, "_LASTS_S", (5.0, 60.0))
        patch.setattr(partition_study, "_MESH_MAX", 6)
        return PARTITION.measure(StudyRequest(nodes=7, seed=3, messages=1, cycles=1, seeds=2, trace=trace))


@pytest.mark.long
def test_every_split_heals_in_time(result):
    assert result["recovered_in_time"] is True
    assert 0.0 < result["recovery_s_max"] <= 10.0
    assert {(row["nodes"], row["split"], row["lasts_s"]) for row in result["rows"]} == {
        (count, split, lasts_s)
        for count in (5, 7)
        for split in ("1|n-1", "halves", "one way", "bridge")
        for lasts_s in (5.0, 60.0)
    }
    for row in result["rows"]:
        assert row["recovery_s_max"] >= max(row["chain_s_max"].values()) - 1e-9


def test_the_trace_shows_views_that_part_and_meet(result, trace):
    lines = [json.loads(line) for line in trace.read_text(encoding="utf-8").splitlines()]
    run = [
        line
        for line in lines
        if (line["nodes"], line["seed"], line["split"], line["lasts_s"]) == (5, 3, "halves", 60.0)
    ]
    assert min(line["alive"] for line in run) <= 3
    last = {line["node"]: line for line in run}
    assert {line["alive"] for line in last.values()} == {5}
    assert len({line["view"] for line in last.values()}) == 1


def test_the_table_shows_the_longest_time(result):
    text = "\n".join(PARTITION.table(result))
    assert "promised: 10 s" in text
    assert "1|n-1" in text


@pytest.mark.long
@pytest.mark.parametrize(("seed", "split", "lasts_s"), [(3, "1|n-1", 5.0), (1, "bridge", 60.0)])
def test_no_node_keeps_suspecting_live_members(monkeypatch, seed, split, lasts_s):
    """Seeds in which one of fifty did, for 20 s and more."""
    monkeypatch.setattr(partition_study, "_LASTS_S", (lasts_s,))
    ((took, _),) = partition_study._Cluster(seed, 50, is_traced=False).part(split, 30.0)
    assert took["links"] <= 10.0
