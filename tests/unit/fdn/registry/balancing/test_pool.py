import collections
import random

import pytest

from fdn.registry.balancing.pool import SHOWN_MAX, BackendPool, BackendTraits, InstancePicker
from fdn.settings.policy import BALANCES, Policy


class Cluster:
    """Instances that come and go, and the time."""

    def __init__(self, policy: Policy, *nodes: str, home: str = "") -> None:
        self.now = 100.0
        self.told: list[tuple[str, float]] = []
        self.pool = BackendPool(policy, self.now, lambda backend, seconds: self.told.append((backend.node, seconds)))
        self.policy = policy
        self.home = {"zone": home} if home else {}
        self.rng = random.Random(7)
        self.choice = self.of(*nodes)

    def of(self, *nodes: str, weight: float = 1.0) -> InstancePicker:
        """Nodes may be written with their zone, as n1/eu."""
        backends = []
        for node in nodes:
            name, _, zone = node.partition("/")
            backends.append(self.pool.backend(name, BackendTraits(weight, {"zone": zone} if zone else {}), self.now))
        self.choice = InstancePicker(self.pool, backends, self.policy, self.home, lambda: self.now, self.rng)
        return self.choice

    def picked(self, count: int) -> collections.Counter[str]:
        return collections.Counter(self.choice.next() for _ in range(count))

    def call(self, node: str, *, failed: bool | None = False, took_s: float = 0.01) -> None:
        backend = self.pool.begin(node)
        assert backend is not None
        self.now += took_s
        self.pool.end(backend, took_s, self.now, failed)


@pytest.mark.long(keep_one_in=6)
@pytest.mark.parametrize("balance", BALANCES)
def test_shares_stay_even_while_instances_join_and_leave(balance: str) -> None:
    """A hundred thousand picks, and a change after every hundred: nobody gets more than a tenth above what is due."""
    cluster = Cluster(Policy(balance=balance))
    here = [f"n{n}" for n in range(10)]
    got: collections.Counter[str] = collections.Counter()
    due = 0.0
    for change in range(1000):
        guests = [f"guest-{change}-{n}" for n in range(cluster.rng.randrange(4))]
        nodes = sorted([*here, *guests])
        cluster.pool.retain(nodes)
        cluster.of(*nodes)
        got += cluster.picked(100)
        due += 100 / len(nodes)
    assert max(got[node] for node in here) <= 1.1 * due


def test_a_failing_backend_is_ejected_then_on_trial_then_back() -> None:
    cluster = Cluster(Policy(eject_after=2, eject_s=5.0), "a", "b", "c")
    cluster.call("a", failed=True)
    assert set(cluster.picked(9)) == {"a", "b", "c"}
    cluster.call("a", failed=True)
    assert cluster.told == [("a", 5.0)]
    assert set(cluster.picked(9)) == {"b", "c"}
    shown = cluster.pool.stats(cluster.now)[0]
    assert (shown.node, shown.state) == ("a", "out")

    cluster.now += 5.0
    assert cluster.choice.next() == "a"
    backend = cluster.pool.begin("a")
    assert backend is not None
    assert set(cluster.picked(9)) == {"b", "c"}, "one call at a time"
    cluster.pool.end(backend, 0.01, cluster.now, False)
    assert cluster.told[1:] == [("a", 0.0)]
    assert cluster.picked(9) == {"a": 3, "b": 3, "c": 3}


def test_a_backend_that_fails_its_trial_is_ejected_for_longer() -> None:
    cluster = Cluster(Policy(eject_after=2, eject_s=5.0), "a", "b", "c")
    for _ in range(2):
        cluster.call("a", failed=True)
    cluster.now += 5.0
    assert cluster.choice.next() == "a"
    cluster.call("a", failed=True)
    assert cluster.told == [("a", 5.0), ("a", 10.0)]


def test_a_backend_that_fails_fast_does_not_count_as_fast() -> None:
    cluster = Cluster(Policy(balance="peak-ewma", eject_after=0), "a", "b")
    for _ in range(3):
        cluster.call("b", took_s=0.010)
    for _ in range(3):
        cluster.call("a", took_s=0.010)
        cluster.call("a", took_s=0.001, failed=True)
    assert cluster.picked(100) == {"b": 100}


def test_a_caller_that_gives_up_reports_only_how_long_it_has_waited() -> None:
    cluster = Cluster(Policy(eject_after=1), "a", "b")
    cluster.call("a", took_s=1.0, failed=None)
    stats = {one.node: one for one in cluster.pool.stats(cluster.now)}
    assert (stats["a"].latency_ms, stats["a"].failures, stats["a"].state) == (1000.0, 0, "in")
    cluster.call("a", took_s=0.1, failed=None)
    assert cluster.pool.stats(cluster.now)[0].latency_ms > 900


def test_near_ones_come_first_while_one_of_them_is_well() -> None:
    cluster = Cluster(Policy(prefer="zone", eject_after=1, eject_share_max=1.0), "a/eu", "b/eu", "c/us", home="eu")
    assert set(cluster.picked(10)) == {"a", "b"}
    assert cluster.choice.next_but(["a", "b"]) == "c"
    cluster.call("a", failed=True)
    assert set(cluster.picked(10)) == {"b"}
    cluster.call("b", failed=True)
    assert set(cluster.picked(10)) == {"c"}


@pytest.mark.parametrize("home", ["", "eu"])
def test_a_preferred_value_overrides_that_of_the_caller(home: str) -> None:
    cluster = Cluster(Policy(prefer="zone=us"), "a/eu", "b/us", "c", home=home)
    assert set(cluster.picked(9)) == {"b"}


def test_without_the_tag_all_are_alike() -> None:
    cluster = Cluster(Policy(prefer="zone"), "a/eu", "b/us", "c")
    assert set(cluster.picked(9)) == {"a", "b", "c"}


def test_a_new_backend_starts_slowly_and_the_initial_backends_do_not() -> None:
    cluster = Cluster(Policy(slow_start_s=10.0), "a", "b")
    cluster.now += 60.0
    cluster.of("a", "b", "new")
    assert cluster.picked(210)["new"] == pytest.approx(10, abs=1)
    cluster.now += 5.0
    assert cluster.picked(250)["new"] == pytest.approx(50, abs=2)
    cluster.now += 5.0
    assert cluster.picked(300)["new"] == 100


def test_further_tries_go_elsewhere_and_to_one_that_was_left_out_rather_than_back() -> None:
    cluster = Cluster(Policy(eject_after=1), "a", "b")
    assert {cluster.choice.next_but(["a"]) for _ in range(5)} == {"b"}
    cluster.call("b", failed=True)
    assert {cluster.choice.next_but(["a"]) for _ in range(5)} == {"b"}
    assert cluster.choice.next_but(["a", "b"]) == "a"


def test_a_removed_backend_is_forgotten() -> None:
    cluster = Cluster(Policy(), "a", "b")
    cluster.pool.retain({"b", "c"})
    assert [one.node for one in cluster.pool.stats(cluster.now)] == ["b"]
    assert cluster.pool.begin("a") is None


def test_keys_are_kept_only_by_the_balance_that_is_for_them() -> None:
    assert Cluster(Policy(), "a", "b").choice.of_key("k") is None
    assert Cluster(Policy(balance="hash"), "a", "b").choice.of_key("k") in ("a", "b")


def test_a_large_pool_shows_its_troubled_backends() -> None:
    cluster = Cluster(Policy(), *(f"n{n}" for n in range(200)))
    cluster.call("n150", failed=True)
    shown = cluster.pool.stats(cluster.now)
    assert (shown[0].node, len(shown)) == ("n150", SHOWN_MAX)


def test_the_first_keyed_call_after_an_ejection_avoids_the_ejected_instance() -> None:
    cluster = Cluster(Policy(balance="hash", eject_after=1), "a", "b", "c")
    usual = cluster.choice.of_key("k")
    assert usual is not None
    cluster.call(usual, failed=True)
    assert [node for node, _ in cluster.told] == [usual]
    assert cluster.choice.of_key("k") != usual
