from fdn.services.dashboard.sample_aggregation import TimeAxis
from fdn.services.dashboard.samples import NodeSample, NodeUsage, ServiceTraffic


def test_a_step_counts_once_and_outlives_its_node_until_it_leaves_the_axis():
    axis = TimeAxis(60, 180)

    def rates(now, *nodes):
        steps = {at: NodeUsage({"a": ServiceTraffic(1)}) for at in range(100, now, 10)}
        for node in nodes:
            axis.add(node, NodeSample("", now, steps))
        axis.finish_round(now)
        return [point[0] for point in axis.points("").values()]

    assert rates(115, "n1", "n2") == rates(116, "n1", "n2") == [2, 2]
    assert rates(135, "n1") == [2, 2, 1, 1]
    assert rates(305, "n1") == [1] * 6
    assert list(axis.cursors) == ["n1"]
