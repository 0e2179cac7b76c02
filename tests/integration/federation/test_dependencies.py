"""What a failure takes with it, as `fdn service deps` says before, and as it is then."""

import json

import pytest

from fdn.errors import Error
from fdn.testing import ProcessCluster, eventually

APP = "tests.integration.federation.shop"


@pytest.mark.long
def test_the_services_reported_as_dependents_fail_with_their_dependency(cluster: ProcessCluster) -> None:
    cluster.environment["FDN_CLUSTER"] = cluster.name
    (one,) = cluster.start(1, app=f"{APP}:web")
    cluster.start(1, app=f"{APP}:orders")
    (leaf,) = cluster.start(1, app=f"{APP}:stock")
    cluster.start(1, app=f"{APP}:rest")

    def works(service: str) -> bool:
        try:
            with one.client() as client:
                client.call({"orders": "orders.place", "stock": "stock.take"}.get(service, service), "tea", timeout=20)
        except Error:
            return False
        return True

    services = ["billing", "help", "orders", "stock", "web"]
    eventually("all work", lambda: all(works(service) for service in services))
    done = cluster.command("service", "deps", "--impact", "stock", "--json", "--join", one.endpoint)
    assert done.returncode == 0, done.stderr
    hit = {row["service"]: row["away"] for row in json.loads(done.stdout)}
    assert {name: away for name, away in hit.items() if not name.startswith("@")} == {"orders": 1, "web": 2}
    leaf.kill()
    eventually("the leaf is gone", lambda: one.statuses()[leaf.name] == "dead")
    assert [service for service in services if not works(service)] == ["orders", "stock", "web"]
