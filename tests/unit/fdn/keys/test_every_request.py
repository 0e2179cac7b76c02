"""Walks every system request and route with a key that has few rights, so that a new one cannot lack its permission.

`tests/unit/fdn/services/dashboard/test_server.py` walks the dashboard's routes and actions in the same way.
"""

import contextlib

import pytest

import fdn
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import KeyFolder
from fdn.keys.rule_validation import admin_requests
from fdn.keys.rules import Rule
from fdn.parts import PARTS
from fdn.testing import Cluster, virtual
from fdn.transports.zmq.keypair import new_keypair

OPEN_REQUESTS = {
    "fdn.node.ping": "it answers nothing",
    "fdn.node.store": "it answers nothing",
    "fdn.node.info": "a client learns which node it has reached",
    "fdn.node.members": "a client needs the members for its failover",
    "fdn.node.knows": "it tells less than the list of members",
    "fdn.node.flushed": "it only waits, and every member needs it for a drain",
    "fdn.stream.subjects": "a publisher must know which subjects are stored",
    "fdn.stream.rows": "it lists the streams' declarations, and no event",
    "fdn.federation.exports": "a linked cluster learns the names that are exported to it",
}
OPEN_ROUTES = {
    "/livez": "a probe has no key",
    "/readyz": "a probe has no key",
    "/metrics": "a scraper has no key; the metrics hold names and figures, and no payload",
    "/sd": "it lists the addresses to scrape",
    "/v1/": "the read-only catalog; other machines reach it only with open_catalog",
}


@contextlib.asynccontextmanager
async def guest_of_a_node(tmp_path, *rules):
    folder, files = KeyFolder(tmp_path), {}
    folder.init()
    for role, name in (("node", "n1"), ("client", "guest")):
        public, secret = new_keypair()
        files[name] = str(folder.issue(AuthorizedKey(role, name, public), secret))
    for rule in rules:
        folder.set_rule(Rule.parse(f"allow guest {rule}"))
    async with Cluster(1, key_file=files["n1"]) as cluster:
        yield cluster[0], cluster.client(key_file=files["guest"])


async def is_refused(client, name, payload, channel="coordination"):
    try:
        await client.call(name, payload, channel=channel)
    except fdn.Error as error:
        return isinstance(error, fdn.Denied)
    return False


@virtual
async def test_a_key_without_rights_is_refused_every_request_but_the_open_ones(tmp_path):
    async with guest_of_a_node(tmp_path) as (node, client):
        names = {*node._control.requests.handlers, *(name for part in PARTS for name in part.requests)}
        assert len(names) > 150
        for payload in ({}, dict.fromkeys(("name", "key", "path", "pattern", "method", "target"), "*"), ["a"]):
            assert {name for name in names if not await is_refused(client, name, payload)} == OPEN_REQUESTS.keys()
        for name in sorted(names - OPEN_REQUESTS.keys() | {"fdn.map", "fdn.blob.read", "fdn.replica.run"}):
            assert await is_refused(client, name, {}, "data"), name


def test_only_the_listed_routes_need_no_token():
    assert {path for part in PARTS for path, role in part.routes.items() if role == "public"} == OPEN_ROUTES.keys()


@virtual
async def test_a_permission_for_one_name_opens_no_other(tmp_path):
    rules = ("subscribe news.>", "read fdn.task/mine", "read fdn.actors/cart/mine", "call fdn.task.mine", "write >")
    async with guest_of_a_node(tmp_path, *rules, "admin secrets.shop.mine") as (node, client):
        for crafted in ("other", "", "*", ">", "mine/", "mine.x", "mine/../other", "mine\0", " mine", "MINE", 7):
            for name, payload in (
                ("fdn.task.ls", {"name": crafted}),
                ("fdn.task.submit", {"name": crafted, "tasks": []}),
                ("fdn.actors.show", {"name": "cart", "key": crafted}),
                ("fdn.actors.states", {"name": f"cart/{crafted}"}),
                ("fdn.config.reveal", {"path": f"shop.{crafted}"}),
                ("fdn.stream.read", {"stream": "orders", "pattern": crafted}),
            ):
                assert await is_refused(client, name, payload), (name, crafted)
        for rows in ("backup", "healing", "partitions", "tuning", "upgrade"):
            assert await is_refused(client, "fdn.kv.txn", {"then": [{"op": "put", "key": f"fdn.{rows}/a"}]})
        await node.streams.create("orders", "orders.>")
        await node.streams.create("news", "news.>")
        join = {"pattern": "news.>", "group": "billing"}
        assert await client.call("fdn.stream.join", join | {"stream": "news"}, channel="coordination")
        with pytest.raises(fdn.NotFound, match="stores a subject"):
            await client.call("fdn.stream.join", join | {"stream": "orders"}, channel="coordination")


@virtual
async def test_a_key_that_watches_the_cluster_can_forge_nothing_and_read_no_payload(tmp_path):
    watching = ("metrics.>", "dashboard.>", "blackbox.get", "debug.>", "stream.ls", "stream.dead.ls", "values.mine")
    async with guest_of_a_node(tmp_path, *(f"admin {it}" for it in watching)) as (node, client):
        tap, letter = {"id": "a" * 16, "values": True}, {"stream": "orders", "group": "billing", "sequence": 1}
        assert not await is_refused(client, "fdn.debug.values", tap | {"target": "mine"})
        for name, payload in (
            ("fdn.metrics.adopt", []),
            *(("fdn.debug.values", tap | {"target": it}) for it in ("other", "mine.x", "*", ">", "")),
            *((f"fdn.stream.{it}", letter) for it in ("dead.show", "dead.drop", "group.delete", "purge", "create")),
        ):
            assert await is_refused(client, name, payload), (name, payload)
        claim = {"outcome": "requested", "actor": "alice", "action": "kv.delete"}
        await client.call("fdn.dashboard.audit", claim, channel="coordination")
        assert [it.actor for it in node._journal.entries(0) if it.kind == "operator"] == ["guest (alice)"]


def test_no_subject_of_admin_has_only_one_part():
    """`deny NAME admin *` denies every request only as long as that pattern matches none."""
    assert [it for it in admin_requests() if "." not in it] == []
