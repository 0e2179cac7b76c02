from fdn.topologies.advisor import (
    AdvisorSettings,
    BroadcastSeen,
    ClusterMeasured,
    ClusterMeasurements,
    MeasureCluster,
    OverlayAdvisor,
    Recommend,
    TopologyInstalled,
    costs,
)
from fdn.topologies.swim import Tick
from fdn.topologies.switching import Shape

SETTINGS = AdvisorSettings()
LAN_S = 0.0005


def seen(members: int, *, servers: int = 0, rtt_s: float = LAN_S, news: float = 0.1) -> ClusterMeasurements:
    return ClusterMeasurements(members, servers, rtt_s, news)


def best(members: int, **changes: float) -> Shape:
    return costs(seen(members, **changes), SETTINGS)[0].shape  # type: ignore[arg-type]


def test_few_are_a_mesh_and_many_are_not():
    assert [best(members) for members in (1, 2, 10, 25)] == [Shape.FULL_MESH] * 4
    assert [best(members) for members in (100, 1000)] == [Shape.HYPARVIEW] * 2


def test_many_updates_make_a_mesh_expensive():
    assert best(20, news=0.1) is Shape.FULL_MESH
    assert best(20, news=50.0) is Shape.HYPARVIEW


def test_high_latency_makes_hops_expensive():
    assert best(60, rtt_s=LAN_S) is Shape.HYPARVIEW
    assert best(60, rtt_s=0.1) is Shape.FULL_MESH


def test_a_join_storm_on_a_busy_machine_is_not_advised_to_form_a_mesh():
    assert best(93, rtt_s=0.03, news=3.0) is Shape.HYPARVIEW


def test_client_server_is_there_only_with_servers():
    assert Shape.CLIENT_SERVER not in {cost.shape for cost in costs(seen(50), SETTINGS)}
    (found,) = (cost for cost in costs(seen(50, servers=5), SETTINGS) if cost.shape is Shape.CLIENT_SERVER)
    assert found.peers == 4 + 45 * 2 / 5


def test_the_sum_is_that_of_the_module():
    mesh = next(cost for cost in costs(seen(11, news=2.0), SETTINGS) if cost.shape is Shape.FULL_MESH)
    assert mesh.total_us == 10 * 200 + 2.0 * 10 * 250 + LAN_S / 2 * 2e5


def looks(advisor: OverlayAdvisor, shape: Shape, members: int, until: float) -> list[tuple[float, Recommend]]:
    """Let time pass; what was recommended, and when."""
    found = []
    while (now := advisor.next_deadline()) <= until:
        for effect in advisor.handle(Tick(), now):
            assert isinstance(effect, MeasureCluster)
            found += [
                (now, it)
                for it in advisor.handle(ClusterMeasured(shape, seen(members)), now)
                if isinstance(it, Recommend)
            ]
    return found


def test_nothing_is_recommended_before_it_was_better_for_a_while():
    advisor = OverlayAdvisor(SETTINGS, 0.0)
    ((at, advice),) = looks(advisor, Shape.FULL_MESH, 200, SETTINGS.cooldown_s + SETTINGS.hold_s + 1)
    assert at == SETTINGS.cooldown_s + SETTINGS.hold_s
    assert advice.shape is Shape.HYPARVIEW
    assert "full-mesh costs" in advice.why


def test_after_a_change_there_is_peace():
    advisor = OverlayAdvisor(SETTINGS, 0.0)
    looks(advisor, Shape.FULL_MESH, 200, 35.0)
    advisor.handle(TopologyInstalled(), 35.0)
    assert looks(advisor, Shape.FULL_MESH, 200, 35.0 + SETTINGS.cooldown_s + SETTINGS.hold_s - 1) == []


def test_a_slightly_better_topology_is_not_advised():
    here = next(members for members in range(20, 40) if best(members) is Shape.HYPARVIEW)
    assert looks(OverlayAdvisor(SETTINGS, 0.0), Shape.FULL_MESH, here, 300.0) == []
    assert looks(OverlayAdvisor(SETTINGS, 0.0), Shape.HYPARVIEW, here - 1, 300.0) == []


def test_a_static_overlay_is_left_alone():
    assert looks(OverlayAdvisor(SETTINGS, 0.0), Shape.STATIC, 200, 300.0) == []


def test_clients_without_servers_are_advised_to_leave():
    advice = looks(OverlayAdvisor(SETTINGS, 0.0), Shape.CLIENT_SERVER, 5, 60.0)
    assert advice[0][1].shape is Shape.FULL_MESH
    assert "no longer possible" in advice[0][1].why


def test_updates_are_counted_and_forgotten():
    advisor = OverlayAdvisor(SETTINGS, 0.0)
    for second in range(600):
        advisor.handle(BroadcastSeen(), float(second))
    assert 0.9 < advisor.updates_per_s(600.0) < 1.1
    assert advisor.updates_per_s(1200.0) < 0.001
