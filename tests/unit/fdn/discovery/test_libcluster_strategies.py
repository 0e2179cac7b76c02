import pytest

from fdn.discovery.elixir_parser import ElixirExpression
from fdn.discovery.libcluster_strategies import STRATEGIES, LibclusterOptions
from fdn.values.discovery_sources import parse_source


def test_hosts_are_read_with_their_ports() -> None:
    options = LibclusterOptions({"hosts": ["a@h", "b@h", "c@::1"]})
    assert STRATEGIES["Cluster.Strategy.Epmd"](options) == ["h:7400", "h:7404", "[::1]:7400"]
    assert STRATEGIES["Cluster.Strategy.Epmd"](LibclusterOptions({})) == []


def test_an_option_without_a_literal_value_gives_no_source() -> None:
    for name, option in (
        ("Cluster.Strategy.DNSPoll", "query"),
        ("Cluster.Strategy.Kubernetes", "kubernetes_selector"),
        ("Cluster.Strategy.Kubernetes.DNS", "service"),
    ):
        options = LibclusterOptions({option: ElixirExpression('System.get_env("X")')})
        assert STRATEGIES[name](options) == []
        assert options.why_not == f"{option} is not given as a value"


def test_addresses_of_gossip_may_be_tuples() -> None:
    options = LibclusterOptions({"multicast_addr": (230, 1, 1, 251), "secret": "x" * 16})
    (source,) = STRATEGIES["Cluster.Strategy.Gossip"](options)
    assert parse_source(source).host == "230.1.1.251"
    assert options.secrets == {"gossip.secret": "x" * 16}


@pytest.mark.parametrize(
    ("given", "used"), [("10.2.0.255", "10.2.0.255"), ((10, 2, 0, 255), "10.2.0.255"), ("230.1.1.1", "255.255.255.255")]
)
def test_the_broadcast_address_is_kept(given, used):
    options = LibclusterOptions({"multicast_addr": given, "broadcast_only": True})
    assert STRATEGIES["Cluster.Strategy.Gossip"](options) == [f"gossip://{used}:45892"]
    assert ("multicast_addr" in options.kept) == (used == "10.2.0.255")


def test_the_cluster_domain_comes_from_the_environment(monkeypatch):
    monkeypatch.setenv("CLUSTER_DOMAIN", "eu.test.")
    (source,) = STRATEGIES["Cluster.Strategy.Kubernetes.DNSSRV"](
        LibclusterOptions({"service": "shop", "namespace": "prod"})
    )
    assert parse_source(source).host == "shop.prod.svc.eu.test."
