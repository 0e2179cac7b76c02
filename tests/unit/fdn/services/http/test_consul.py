"""Answers in Consul's words; that real clients take them for Consul's is in tests/integration/services."""

from typing import Any

import msgspec
import pytest

from fdn.registry.instance import Health, Instance
from fdn.services.http.catalog import Catalog
from fdn.services.http.consul import ConsulApi, ConsulRefusal
from tests.unit.fdn.services.around import Held, catalog, instance


def ask(path: str, *instances: Instance, **query: list[str]) -> Any:
    consul = ConsulApi(catalog(*instances), "shop", "n1", "n1-id", "10.0.0.9")
    question = consul.parse(path, {name.replace("_", "-"): values for name, values in query.items()})
    return None if question is None else msgspec.json.decode(msgspec.json.encode(question.read()))


WEB = instance(labels={"zone": "eu"}, version="1.2", weight=5)
BUSY = instance(node="n2", endpoint="10.0.0.2:81", health=Health.WARNING, note="slow")
LEAVES = instance(node="n3", endpoint="10.0.0.3:82", ready=False)


def test_services_with_their_tags() -> None:
    assert ask("/v1/catalog/services", WEB, BUSY, instance("db")) == {"db": [], "web": ["zone=eu"]}


def test_one_service() -> None:
    (entry,) = ask("/v1/catalog/service/web", WEB)
    assert (entry["ServiceAddress"], entry["ServicePort"], entry["Datacenter"]) == ("10.0.0.1", 80, "shop")
    (entry,) = ask("/v1/health/service/web", WEB)
    assert entry["Service"] == {
        "ID": "web@n1-id",
        "Service": "web",
        "Tags": ["zone=eu"],
        "Address": "10.0.0.1",
        "Port": 80,
        "Meta": {"zone": "eu", "version": "1.2"},
        "Weights": {"Passing": 5, "Warning": 1},
        "EnableTagOverride": False,
    }
    assert [check["Status"] for check in entry["Checks"]] == ["passing", "passing"]
    assert ask("/v1/health/service/none", WEB) == []


@pytest.mark.parametrize(
    ("query", "nodes"),
    [
        ({}, ["n1", "n2", "n3"]),
        ({"passing": [""]}, ["n1"]),
        ({"passing": ["1"]}, ["n1"]),
        ({"passing": ["false"]}, ["n1", "n2", "n3"]),
        ({"passing": ["False"], "dc": ["Shop"]}, ["n1", "n2", "n3"]),
        ({"tag": ["zone=eu"]}, ["n1"]),
        ({"tag": ["zone=eu", "gpu"]}, []),
        ({"dc": ["shop"], "stale": [""]}, ["n1", "n2", "n3"]),
    ],
)
def test_query_parameters_filter_the_instances(query: dict[str, list[str]], nodes: list[str]) -> None:
    found = ask("/v1/health/service/web", WEB, BUSY, LEAVES, **query)
    assert [entry["Node"]["Node"] for entry in found] == nodes


def test_checks_describe_the_failure() -> None:
    checks = ask("/v1/health/checks/web", BUSY, LEAVES)
    assert [(check["CheckID"], check["Status"], check["Output"]) for check in checks] == [
        ("service:web@n2-id", "warning", "slow"),
        ("service:web@n3-id", "passing", ""),
        ("_service_maintenance:web@n3-id", "critical", "it takes no new work"),
    ]
    found = ask("/v1/health/state/critical", WEB, BUSY, LEAVES)
    assert [check["Node"] for check in found] == ["n3"]
    # A node with two services has one membership.
    every = ask("/v1/health/state/any", WEB, instance("db"))
    assert [check["CheckID"] for check in every] == ["serfHealth", "service:db@n1-id", "service:web@n1-id"]


def test_cached_checks_are_current() -> None:
    held = Held(WEB, instance("db"))
    made = Catalog(held, 100)
    consul = ConsulApi(made, "shop", "n1", "n1-id", "10.0.0.9")

    def statuses() -> dict[str, str]:
        made.refresh()
        question = consul.parse("/v1/health/state/any", {})
        assert question is not None
        checks = msgspec.json.decode(msgspec.json.encode(question.read()))
        return {check["ServiceName"]: check["Status"] for check in checks if check["ServiceName"]}

    assert statuses() == {"web": "passing", "db": "passing"}
    held.hold(msgspec.structs.replace(WEB, health=Health.WARNING), instance("db"))
    assert statuses() == {"web": "warning", "db": "passing"}
    held.hold(instance("db"))
    assert statuses() == {"db": "passing"}


def test_the_cluster_is_the_datacenter() -> None:
    assert ask("/v1/agent/self")["Config"]["Datacenter"] == "shop"
    assert ask("/v1/catalog/datacenters") == ["shop"]
    assert ask("/v1/status/leader") == "10.0.0.9:8300"
    assert [node["Node"] for node in ask("/v1/catalog/nodes", WEB, BUSY)] == ["n1", "n2"]


def test_an_unsupported_query_is_refused_and_not_ignored() -> None:
    for query, status in (({"dc": ["other"]}, 500), ({"filter": ["Node == a"]}, 400), ({"node_meta": ["a:b"]}, 400)):
        with pytest.raises(ConsulRefusal) as caught:
            ask("/v1/health/service/web", **query)
        assert caught.value.status == status
    assert ask("/v1/kv/a") is None


@pytest.mark.parametrize("path", ["health/service", "catalog/service", "health/checks"])
def test_names_and_tags_match_in_any_letter_case(path):
    both = instance("Web", labels={"Zone": "eu"}), instance("web", node="n2", labels={"zone": "eu"})
    assert len(ask(f"/v1/{path}/WEB", *both, tag=["zone=EU"])) == 2
