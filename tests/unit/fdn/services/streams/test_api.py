"""Streams through real clients, in a cluster with keys."""

import asyncio
import datetime

import pytest

import fdn
import fdn.sync
from fdn.keys.rules import Rule
from tests.integration.node.keyed import HARD_TIMEOUT_S, Keys

RULES = (
    "allow shop publish orders.*",
    "allow shop admin stream.create",
    "allow shop admin stream.ls",
    "deny n2 publish orders.secret",
    "deny n2 subscribe orders.secret",
    "deny n2 read >",
    "deny n2 write >",
)


def test_clients_and_restricted_members_store_what_their_rules_allow(tmp_path):
    keys = Keys(tmp_path / "keys")
    for rule in RULES:
        keys.set_rule(Rule.parse(rule))
    as_shop = {"key_file": keys.of("shop"), "timeout": HARD_TIMEOUT_S}

    def blocking(endpoint):
        with fdn.sync.Client(endpoint, **as_shop) as client:
            client.publish("orders.new", "again", id="x", delivery="effectively_once")
            client.publish("orders.new", "blocking")
            return client.streams.list()

    async def scenario():
        async with (
            asyncio.timeout(HARD_TIMEOUT_S),
            fdn.Node(key_file=keys.of("n1"), data_dir=tmp_path / "n1", preset="wan") as one,
            fdn.Node(key_file=keys.of("n2"), data_dir=tmp_path / "n2", preset="wan", join=[one.endpoint]) as two,
            fdn.Client(one.endpoint, **as_shop) as shop,
        ):
            with pytest.raises(fdn.NotFound, match="no stream stores"):
                await shop.publish("orders.new", id="x")
            await shop.streams.create("orders", "orders.>", keep=datetime.timedelta(hours=1))
            await shop.publish("orders.new", "plain")
            assert one._parts.get("streaming")._driver.leaders["orders"].last == 1
            await shop.publish("orders.new", bytes(200_000), id="x")
            await two.publish("orders.new", "member")
            for attempt in (
                lambda: shop.publish("orders.not.allowed"),
                lambda: shop.streams.delete("orders"),
                lambda: two.publish("orders.secret"),
                lambda: two.streams.delete("orders"),
                lambda: two._parts.get("streaming").read("orders"),
            ):
                with pytest.raises(fdn.Denied):
                    await attempt()
            (info,) = await asyncio.to_thread(blocking, one.endpoint)
            assert (info.keep, info.holders) == (3600, ["n1"])
            stored = [event.payload async for event in one.replay("orders.>")]
            assert stored == ["plain", bytes(200_000), "member", "blocking"]

    asyncio.run(scenario())
