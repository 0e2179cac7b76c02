"""A cluster with keys lets a gateway of another do what its rules say of that gateway's key, exported or not."""

import asyncio
from pathlib import Path

import pytest

import fdn
from fdn.errors import Denied, Unreachable
from fdn.keys.rules import Rule
from fdn.settings.federation import FederationSettings
from tests.integration.node.keyed import HARD_TIMEOUT_S, Keys, until


def test_a_gateway_may_call_what_rules_allow_its_key(tmp_path: Path) -> None:
    keys = Keys(tmp_path / "keys")  # in which the client `shop` may call `math`
    app = fdn.App()
    app.service("math")(lambda a, b: a + b)
    app.service("secret")(lambda: 1)

    async def scenario() -> None:
        told = {"east": FederationSettings(exports=(">",))}
        async with (
            asyncio.timeout(HARD_TIMEOUT_S),
            fdn.Node(app, cluster="west", key_file=keys.of("n1"), federation=told) as west,
        ):
            known = FederationSettings(gateways=(west.endpoint,), key_file=keys.of("shop"))
            unknown = FederationSettings(gateways=(west.endpoint,), cluster="west")
            async with fdn.Node(cluster="east", federation={"west": known}) as east:
                await until(lambda: east.registry.instances("west.secret"), "it is told of everything")
                assert await east.call("west.math", [2, 3]) == 5
                with pytest.raises(Denied, match="'shop' may not call 'secret'"):
                    await east.call("west.secret")
            async with fdn.Node(cluster="east", federation={"strange": unknown}) as stranger:
                link = stranger._parts.get("federation")._links["strange"]
                await until(lambda: link.state.state == "cut", "it is not let in")
                with pytest.raises((Unreachable, fdn.NotFound)):
                    await stranger.call("strange.math", [2, 3])

    asyncio.run(scenario())


def test_the_dialled_cluster_lets_the_gateway_serve_the_return_route(tmp_path: Path) -> None:
    keys = Keys(tmp_path / "keys")
    keys.set_rule(Rule.parse("allow shop serve federation.east.>"))
    app = fdn.App()
    app.service("stock")(lambda item: len(item))

    async def scenario() -> None:
        passive = {"east": FederationSettings()}
        async with (
            asyncio.timeout(HARD_TIMEOUT_S),
            fdn.Node(cluster="west", key_file=keys.of("n1"), federation=passive) as west,
        ):
            dials = FederationSettings(gateways=(west.endpoint,), key_file=keys.of("shop"), exports=("stock",))
            async with fdn.Node(app, cluster="east", federation={"west": dials}):
                await until(lambda: west.registry.instances("east.stock"), "it is told of what the east exports")
                assert await west.call("east.stock", "tea") == 3

    asyncio.run(scenario())
