import pytest

from fdn.cli.options import Invocation
from fdn.errors import Unreachable
from fdn.services.doctor.commands.machine_checks import Verdict
from fdn.services.doctor.commands.service_checks import examine_services
from tests.unit.fdn.cli.fakes import FakeCluster


@pytest.mark.parametrize(
    ("ill", "verdict", "found"),
    [
        (0, Verdict.OK, "8 instances, none of them critical"),
        (1, Verdict.WARN, "critical: shop on n0"),
        (7, Verdict.WARN, "critical: shop on n0, shop on n1, shop on n2, shop on n3, shop on n4 and 2 more"),
    ],
)
def test_unhealthy_services_are_named(world: FakeCluster, ill: int, verdict: Verdict, found: str) -> None:
    world.add("n1", 7400)
    rows = [{"service": "shop", "node": f"n{n}", "health": "critical" if n < ill else "passing"} for n in range(8)]
    world.answers["fdn.node.services"] = lambda me, payload: rows
    (check,) = examine_services(Invocation())
    assert (check.verdict, check.detail) == (verdict, found)


def test_without_a_reachable_node_there_are_no_findings(world: FakeCluster) -> None:
    assert examine_services(Invocation()) == []
    world.add("n1", 7400)
    world.refusals["tcp://127.0.0.1:7400"] = Unreachable("no")
    assert examine_services(Invocation()) == []
