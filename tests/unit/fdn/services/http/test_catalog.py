from typing import Any

import pytest

from fdn.registry.instance import Health
from fdn.services.http.catalog import Catalog, entry_of
from tests.unit.fdn.services.around import Held, instance


def test_only_what_listens_itself_is_seen() -> None:
    assert entry_of(instance(endpoint="")) is None
    assert entry_of(instance(endpoint="nowhere")) is None
    assert entry_of(instance(endpoint="0.0.0.0:80")) is None
    entry = entry_of(instance(endpoint="[fd00::1]:80"))
    assert entry is not None
    assert (entry.host, entry.port, entry.id) == ("fd00::1", 80, "web@n1-id")


def test_tags_are_capabilities_and_labels() -> None:
    entry = entry_of(instance(capabilities=frozenset({"gpu", "cpu"}), labels={"zone": "eu", "canary": ""}))
    assert entry is not None
    assert entry.tags == ("cpu", "gpu", "canary", "zone=eu")


@pytest.mark.parametrize(
    ("more", "health"),
    [
        ({}, "passing"),
        ({"status": "suspect"}, "warning"),
        ({"status": "suspect", "health": Health.CRITICAL}, "critical"),
        ({"ready": False}, "critical"),
    ],
)
def test_health_is_that_of_the_service_its_node_and_its_readiness(more: dict[str, Any], health: str) -> None:
    entry = entry_of(instance(**more))
    assert entry is not None
    assert entry.health == health


def test_an_index_grows_when_its_result_changes_and_only_then() -> None:
    held = Held(instance("web"), instance("db"))
    catalog = Catalog(held, 100)
    catalog.refresh()

    def now() -> dict[str, int]:
        catalog.refresh()
        of = {name: catalog.index_of(name) for name in ("web", "db", "none")}
        return of | {"all": catalog.index, "names": catalog.names_index}

    def changed(*instances: Any) -> set[str]:
        before = now()
        held.hold(*instances)
        after = now()
        assert all(after[name] >= before[name] for name in before)
        return {name for name in before if after[name] != before[name]}

    assert changed(instance("web"), instance("db"), instance("quiet", endpoint="")) == set()
    assert changed(instance("web", load=0.5), instance("db")) == set()
    assert changed(instance("web", health=Health.CRITICAL), instance("db")) == {"web", "all"}
    assert changed(instance("web", labels={"a": "b"}), instance("db")) == {"web", "all", "names"}
    assert changed(instance("web", labels={"a": "b"})) == {"db", "none", "all", "names"}
    assert changed(instance("web", labels={"a": "b"}), instance("db")) == {"db", "all", "names"}
    assert {*catalog.services()} == {"web", "db"}
