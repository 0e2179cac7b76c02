"""Clusters of real processes that use each other's services, over links that are cut and healed."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from fdn.errors import Cancelled, Denied, Error, NotFound, RemoteError, Unreachable
from fdn.scopes.tracing import trace
from fdn.testing import NodeProcess, ProcessCluster, eventually

APP = "tests.integration.federation.apps:app"


@contextlib.contextmanager
def clusters(folder: Path, *names: str) -> Iterator[list[ProcessCluster]]:
    with contextlib.ExitStack() as all_of_them:
        yield [all_of_them.enter_context(ProcessCluster(folder / name, faults=True, name=name)) for name in names]


def gateway(cluster: ProcessCluster, name: str, app: str | None = None, **links: dict[str, str]) -> NodeProcess:
    """A node with these links: `west={"gateways": ...}`."""
    variables = {
        f"FDN_FEDERATION__{link}__{key}".upper(): value for link, given in links.items() for key, value in given.items()
    }
    cluster.environment.update(variables)
    try:
        (node,) = cluster.start(1, app=app, names=[name])
    finally:
        for variable in variables:
            del cluster.environment[variable]
    return node


def links(node: NodeProcess) -> dict[str, dict[str, Any]]:
    with node.client() as client:
        return {row["link"]: row for row in client.call("fdn.federation.ls", channel="coordination")}


def wait_offered(node: NodeProcess, service: str) -> None:
    def offered() -> bool:
        with node.client() as client:
            return any(row["service"] == service for row in client.call("fdn.node.services", channel="coordination"))

    eventually(f"{node.name} knows of {service}", offered)


@pytest.mark.long
def test_two_clusters_over_a_link_that_is_cut_and_restored(tmp_path: Path) -> None:
    with clusters(tmp_path, "west", "east") as (west, east):
        one = gateway(west, "w1", APP, east={"exports": "stock,heard"})
        two = gateway(west, "w2", APP, east={"exports": "stock,heard"})
        both = f"{one.endpoint},{two.endpoint}"
        first = gateway(east, "e1", west={"gateways": both, "events": "orders.>"})
        gateway(east, "e2", west={"gateways": both, "events": "orders.>"})
        (caller,) = east.start(1, app=APP, names=["e3"])
        wait_offered(caller, "west.stock")
        with caller.client() as client:
            # Everything that a call has goes along, and everything that it gives comes back.
            with trace(f"00-{'a' * 32}-{'b' * 16}-02", "shop=a"):
                told = client.call("west.stock.where", headers={"tenant": "blue"}, timeout=500)
            assert told["node"] in ("w1", "w2")
            assert told["headers"] == {"tenant": "blue"}
            assert (told["trace"], told["w3c"]) == ("a" * 32, [2, "shop=a"])
            assert 400 < told["left_s"] <= 500  # nobody else gives so much
            here, there = client.call("afar")
            assert here == there
            assert list(client.stream("west.stock.count", 1000)) == list(range(1000))
            assert client.call("west.stock.total", items=range(1000)) == 499500
            with pytest.raises(RemoteError, match="no stock") as crash:
                client.call("west.stock.fail", "crash")
            assert "ValueError" in crash.value.remote_traceback
            with pytest.raises(NotFound, match="no such shelf"):
                client.call("west.stock.fail", "answer")
            with pytest.raises(NotFound, match=r"no node offers 'west\.secret'"):
                client.call("west.secret")
            # An event goes over once, however many gateways there are.
            client.publish("orders.eu", 7)
            client.flush()
            eventually("both nodes in the west hear it", lambda: [7] == heard(one) == heard(two))

            west.cut_clients(one, two)
            with pytest.raises(
                Unreachable, match=r"link west"
            ) as lost:  # what is under way ends long before its deadline
                client.call("west.stock.slow", 60, timeout=60)
            assert lost.value.facts["link"] == "west"
            why = eventually("both gateways say so at once", lambda: refusal(client, "has been cut for"))
            assert why.startswith("west.stock.where is in cluster 'west', and the link west has been cut for")
            assert client.call("fdn.node.ping") is None  # the rest of the cluster does not care
            assert set(east["e3"].members()) == {"e1", "e2", "e3"}  # and was never joined to the other

            west.heal()
            eventually("the link heals by itself", lambda: _answers(client))

            one.kill()
            eventually("the other gateway over there takes over", lambda: _answers(client))
            first.kill()
            eventually("the other gateway here takes over", lambda: _answers(client))


@pytest.mark.long
def test_one_side_dials_and_both_use_each_other(tmp_path: Path) -> None:
    with clusters(tmp_path, "west", "east") as (west, east):
        one = gateway(west, "w1", APP, east={"exports": "stock"})
        gate = gateway(east, "e1", APP, west={"gateways": one.endpoint, "exports": "stock"})
        (caller,) = west.start(1, names=["w2"])
        wait_offered(caller, "east.stock")
        with caller.client() as client:
            with trace(f"00-{'a' * 32}-{'b' * 16}-02", "shop=a"):
                told = client.call("east.stock.where", headers={"tenant": "blue"}, timeout=500)
            assert (told["node"], told["headers"]) == ("e1", {"tenant": "blue"})
            assert (told["trace"], told["w3c"]) == ("a" * 32, [2, "shop=a"])
            assert 400 < told["left_s"] <= 500
            assert list(client.stream("east.stock.count", 1000)) == list(range(1000))
            assert client.call("east.stock.total", items=range(1000)) == 499500
            with pytest.raises(RemoteError, match="no stock") as crash:
                client.call("east.stock.fail", "crash")
            assert "ValueError" in crash.value.remote_traceback
            with pytest.raises(NotFound, match="no such shelf"):
                client.call("east.stock.fail", "answer")
            with pytest.raises(Denied, match="is not exported"):
                client.call("federation.east.ask", ["secret", None, {}, 1.0])
            gate.pause()
            eventually("the silence is noticed", lambda: refusal(client, "has been cut for", "east.stock.where"))
            gate.resume()
            eventually("it heals", lambda: client.call("east.stock.where", timeout=5))
            gate.kill()
            eventually("its end is noticed", lambda: refusal(client, "has been cut for", "east.stock.where"))
        assert links(one)["east"]["state"] == "cut"


def refusal(client: Any, text: str, target: str = "west.stock.where") -> str:
    """Why a call fails, if that is said in this text."""
    try:
        client.call(target, timeout=60)
    except Unreachable as error:
        return error.message if text in error.message else ""
    return ""


def _answers(client: Any) -> bool:
    try:
        return bool(client.call("west.stock.where", timeout=5))
    except Error:
        return False


def heard(node: NodeProcess) -> list[object]:
    with node.client() as client:
        events: list[object] = client.call(f"heard@{node.name}")
        return events


def test_three_clusters_in_a_chain_pass_on_what_the_middle_one_lets_through(tmp_path: Path) -> None:
    with clusters(tmp_path, "a", "b", "c") as (a, b, c):
        far = gateway(c, "c1", APP, b={"exports": ">"})
        to_c = {"gateways": far.endpoint, "transit": "true", "exports": ">"}
        middle = gateway(b, "b1", a={"exports": "c.stock"}, c=to_c)
        near = gateway(a, "a1", b={"gateways": middle.endpoint, "exports": ">", "events": ">"})
        (caller,) = a.start(1, names=["a2"])
        wait_offered(caller, "b.c.stock")
        with caller.client() as client:
            assert client.call("b.c.stock.where")["node"] == "c1"
            assert list(client.stream("b.c.stock.count", 3)) == [0, 1, 2]
            with pytest.raises(RemoteError, match="no stock"):
                client.call("b.c.stock.fail", "crash")
            with pytest.raises(NotFound):
                client.call("b.c.secret")
            client.publish("orders.far", 1)  # b wants it to go no further: its link to c names no events
            client.flush()
            with middle.client() as there:
                there.call("fdn.federation.set", {"name": "c", "new": False, "transit": False}, channel="coordination")
            with pytest.raises((Denied, NotFound)):
                _until_refused(client)
        assert heard(far) == []
        assert links(near)["b"]["state"] == "up"


def _until_refused(client: Any) -> None:
    while True:
        with contextlib.suppress(Cancelled):  # one that is under way when the service is taken back
            client.call("b.c.stock.where")
