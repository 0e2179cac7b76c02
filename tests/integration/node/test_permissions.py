"""Who may do what, between real nodes and clients: what no rule allows is an error that names the rule."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

import fdn
from fdn.errors import Denied
from fdn.keys.audit import entries
from fdn.keys.rules import Rule
from tests.integration.node.keyed import HARD_TIMEOUT_S, Keys, alive, until, watched

RULES = (
    "allow shop publish orders.>",
    "allow shop subscribe prices.*",
    "allow shop read config/shop/>",
    "allow shop write config/shop/>",
    "allow shop hold lock/shop",
    "allow shop serve shop",
    "deny shop publish orders.secret",
)


@pytest.fixture
def keys(tmp_path: Path) -> Keys:
    keys = Keys(tmp_path / "keys")
    for rule in RULES:
        keys.set_rule(Rule.parse(rule))
    return keys


def test_a_client_may_do_what_rules_allow_and_nothing_else(keys: Keys) -> None:
    async def scenario() -> None:
        async with (
            watched(keys.of("n1")) as one,
            fdn.Client(one.node.endpoint, key_file=keys.of("shop"), timeout=HARD_TIMEOUT_S) as shop,
            asyncio.timeout(HARD_TIMEOUT_S),
        ):
            assert await shop.call("math", [2, 3]) == 5
            async with await one.node.subscribe("orders.>") as orders:
                await shop.publish("orders.new", 7)
                assert (await anext(orders)).payload == 7
            await shop.kv.put("config/shop/color", "red")
            async with shop.lock("shop"):
                pass
            async with await shop.subscribe("prices.*"), await shop.serve("shop", lambda: 1):
                assert await one.node.call("shop") == 1

            async def publish(subject: str) -> None:
                await shop.publish(subject, 7)
                await shop.flush()

            async def cast() -> None:
                await shop.cast("other", 7)
                await until(lambda: shop._operations.core.denied, "the node has answered")
                await shop.flush()

            async def hold() -> None:
                async with shop.lock("other"):
                    pass

            default = "deny @client all >"
            denied: list[tuple[Callable[[], Awaitable[object]], str]] = [
                (lambda: shop.call("other"), default),
                (lambda: shop.call("other@n1"), default),
                (cast, default),
                (lambda: publish("news"), default),
                (lambda: publish("orders.secret"), "deny shop publish orders.secret"),
                (lambda: shop.publish("news", 7, delivery="at_least_once"), default),
                (lambda: shop.subscribe("prices.>"), default),
                (lambda: shop.kv.get("config/other"), default),
                (lambda: shop.kv.put("config/other", "x"), default),
                (hold, default),
                (lambda: shop.call("fdn.topology.set", "hyparview", channel="coordination"), default),
                (lambda: shop.call("fdn.node.leave", channel="coordination"), default),
            ]
            for attempt, rule in denied:
                with pytest.raises(Denied, match="may not") as caught:
                    await attempt()
                assert caught.value.facts["rule"] == rule

    asyncio.run(scenario())
    written = [entry for entry in entries(Path(keys.of("n1") + ".log")) if entry["what"] == "act denied"]
    assert {entry["why"].partition(":")[0] for entry in written} == {
        f"'shop' may not {act}"
        for act in (
            "call 'other'",
            "publish 'news'",
            "publish 'orders.secret'",
            "subscribe 'prices.>'",
            "read 'config/other'",
            "write 'config/other'",
            "hold 'lock/other'",
            "admin 'topology.set'",
            "admin 'node.leave'",
        )
    }
    assert all(entry["who"].startswith("shop-") for entry in written)


def test_a_permission_that_is_taken_back_ends_what_stands_on_it(keys: Keys) -> None:
    async def scenario() -> None:
        async with (
            watched(keys.of("n1")) as one,
            fdn.Client(one.node.endpoint, key_file=keys.of("shop"), timeout=HARD_TIMEOUT_S) as shop,
            asyncio.timeout(HARD_TIMEOUT_S),
        ):
            prices = await shop.subscribe("prices.*")
            keys.set_rule(Rule.parse("allow shop subscribe prices.*"), remove=True)
            with pytest.raises(Denied, match=r"may not subscribe 'prices\.\*'"):
                await anext(prices)
            assert await shop.call("math", [2, 3]) == 5
            keys.set_rule(Rule.parse("allow shop call math"), remove=True)
            with pytest.raises(Denied, match="may not call 'math'"):  # noqa: PT012, until the file has been looked at
                while True:
                    await shop.call("math", [2, 3])

    asyncio.run(scenario())


def test_work_in_flight_ends_when_its_permission_is_revoked(keys: Keys) -> None:
    """A stream without an end, and a watch, are no more than subscriptions by another name."""
    rules = [Rule.parse(rule) for rule in ("allow shop call ticks", "allow shop read config/shop/>")]
    keys.set_rule(rules[0])

    async def scenario() -> None:
        async with (
            watched(keys.of("n1")) as one,
            fdn.Client(one.node.endpoint, key_file=keys.of("shop"), timeout=HARD_TIMEOUT_S) as shop,
            asyncio.timeout(HARD_TIMEOUT_S),
        ):
            now = await shop.kv.put("config/shop/color", "red")
            watch = {"key": "config/shop/", "since": now + 1, "wait_s": 30, "timeout_s": 30}
            change = asyncio.create_task(shop.call("fdn.kv.watch", watch, channel="coordination"))
            ticks = shop.stream("ticks")
            assert await anext(ticks) == 0
            for rule in rules:
                keys.set_rule(rule, remove=True)
            with pytest.raises(Denied, match="may not call 'ticks'"):  # noqa: PT012, until the file has been looked at
                while True:
                    await anext(ticks)
            await one.node.kv.put("config/shop/color", "secret")
            with pytest.raises(Denied, match="may not read 'config/shop/>'"):
                await change

    asyncio.run(scenario())


def test_members_may_do_what_no_rule_denies(keys: Keys) -> None:
    for rule in ("deny n2 call math", "deny n2 publish news", "deny n2 admin topology.set", "deny n2 write config/>"):
        keys.set_rule(Rule.parse(rule))

    async def scenario() -> None:
        async with (
            watched(keys.of("n1")) as one,
            watched(keys.of("n2"), one.node.endpoint) as two,
            watched(keys.of("n3"), one.node.endpoint) as three,
            asyncio.timeout(HARD_TIMEOUT_S),
        ):
            await until(lambda: alive(two.node) == alive(three.node) == {"n1", "n2", "n3"}, "all are there")
            to_one = f"math@{one.node.id}"
            assert await three.node.call(to_one, [2, 3]) == 5
            with pytest.raises(Denied, match="the rule is `deny n2 call math`"):
                await two.node.call(to_one, [2, 3])
            async with await one.node.subscribe("news") as news:
                await two.node.publish("news", "by n2")
                await two.node.publish("news", "by n2, surely", delivery="at_least_once")
                await three.node.publish("news", "by n3")
                assert (await anext(news)).payload == "by n3"
            await two.node.kv.put("other/color", "red")
            for node, may in ((three.node, True), (two.node, False)):  # whoever leads
                with contextlib.nullcontext() if may else pytest.raises(Denied, match="may not write"):
                    await node.kv.put("config/color", "red")
            async with fdn.Client(one.node.endpoint, key_file=keys.of("n2"), timeout=HARD_TIMEOUT_S) as admin:
                with pytest.raises(Denied, match=r"may not admin 'topology\.set'"):
                    await admin.call("fdn.topology.set", "hyparview", channel="coordination")

    asyncio.run(scenario())


async def published_to(node: fdn.Node, count: int) -> None:
    """Publish until so many nodes are sent it."""
    while True:
        if await node.publish("news") == count:
            return
        await asyncio.sleep(0.01)


def test_members_neither_hear_serve_nor_change_what_a_rule_denies(keys: Keys) -> None:
    keys.set_rule(Rule.parse("deny n2 subscribe secret.>"))
    keys.set_rule(Rule.parse("deny n3 serve vault"))
    keys.set_rule(Rule.parse("deny n2 write fdn.eventual/counter/hits"))

    async def scenario() -> None:
        async with (
            watched(keys.of("n1")) as one,
            watched(keys.of("n2"), one.node.endpoint) as two,
            asyncio.timeout(HARD_TIMEOUT_S),
        ):
            with pytest.raises(Denied, match=r"'n2' may not subscribe 'secret\.a'"):
                await two.node.subscribe("secret.a")
            with pytest.raises(Denied, match=r"'n2' may not write 'fdn\.eventual/counter/hits'"):
                await two.node.eventual.counter("hits").add(1)
            async with await two.node.subscribe("news"):
                await published_to(one.node, 1)
                keys.set_rule(Rule.parse("deny n2 subscribe news"))
                await published_to(one.node, 0)
            vault = fdn.App()
            vault.service("vault")(lambda: 1)
            with pytest.raises(Denied, match="'n3' may not serve 'vault'"):
                await fdn.Node(vault, key_file=keys.of("n3"), join=[one.node.endpoint]).start()

    asyncio.run(scenario())
