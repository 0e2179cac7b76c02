from tools.sim import partition_study
from tools.sim.overhead_study import OVERHEAD
from tools.sim.study import StudyRequest


def test_churn_costs_more_than_nothing_happening(monkeypatch):
    monkeypatch.setattr(partition_study, "_MESH_MAX", 10)  # the larger one has few links
    result = OVERHEAD.measure(StudyRequest(nodes=12, seed=1, messages=1, cycles=10))
    assert [row["nodes"] for row in result["rows"]] == [10, 12]
    for row in result["rows"]:
        assert 1.0 < row["idle"]["messages_a_node_second"] < row["churn"]["messages_a_node_second"]
        assert 0.0 < row["idle"]["bytes_a_node_second"] < row["churn"]["bytes_a_node_second"]
        assert row["idle"]["dials_a_node_second"] < row["churn"]["dials_a_node_second"]
    assert "killed in a second" in "\n".join(OVERHEAD.table(result))
