import pytest

from tools.sim.sites_study import SITES
from tools.sim.study import StudyRequest

NODES = 80


@pytest.fixture(scope="module")
def result():
    return SITES.measure(StudyRequest(nodes=NODES, seed=5, messages=1, cycles=30))


@pytest.mark.long
def test_links_become_shorter(result):
    chance, nearer = result["rows"].values()
    assert nearer["link_latency_s"] < 0.6 * chance["link_latency_s"]


def test_the_overlay_stays_as_it_was_otherwise(result):
    chance, nearer = result["rows"].values()
    assert nearer["components"] == [NODES]
    assert nearer["symmetric"] is True
    assert nearer["links_a_node"] == pytest.approx(chance["links_a_node"], rel=0.05)
    assert nearer["path_length"] < 1.2 * chance["path_length"]
    assert nearer["clustering"] < 0.25


@pytest.mark.long
def test_the_table_lays_both_side_by_side(result):
    text = "\n".join(SITES.table(result))
    assert "chance" in text
    assert "nearer" in text
