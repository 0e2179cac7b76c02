"""Both clients call a member directly with their own key, and that member checks the permission."""

import asyncio
from typing import Any

import pytest

import fdn
import fdn.sync
from fdn.client.awaitables import resolved
from fdn.keys.rules import Rule
from tests.integration.node.keyed import HARD_TIMEOUT_S, Keys


@pytest.mark.parametrize("make", [fdn.Client, fdn.sync.Client])
def test_the_member_serves_an_allowed_call_and_denies_another(make, tmp_path):
    keys = Keys(tmp_path / "keys")
    for rule in ("allow shop call a", "allow shop admin node.services"):
        keys.set_rule(Rule.parse(rule))
    app = fdn.App("both")

    @app.service("a")
    async def caller(context: fdn.Context) -> str:
        return context.caller

    @app.service("b")
    async def forbidden() -> None:
        raise AssertionError

    async def run(verb: Any, *arguments: Any) -> Any:
        return await resolved(await asyncio.to_thread(verb, *arguments))

    async def main() -> None:
        async with (
            asyncio.timeout(HARD_TIMEOUT_S),
            fdn.Node(app, bind="127.0.0.1:0", key_file=keys.of("n2")) as member,
            fdn.Node(bind="127.0.0.1:0", join=[member.endpoint], key_file=keys.of("n1")) as node,
        ):
            await node.call("a")
            client = make(node.endpoint, key_file=keys.of("shop"), direct=True)
            try:
                assert await run(client.call, "a") == node.id
                while await run(client.call, "a") != member.id:
                    pass  # the client looks up and dials in the background
                with pytest.raises(fdn.Denied):
                    await run(client.call, "b")
                (shortcut,) = client._direct._connections.values()
                assert any("denied" in it for it in shortcut.access.client._core.notices._warnings)
            finally:
                await run(client.close)
            assert not shortcut.access.client._sockets._open

    asyncio.run(main())
