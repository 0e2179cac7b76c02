"""A run of casts needs the permission to call, and a run of events the permission to publish."""

import asyncio

import fdn
from fdn.keys.rules import Rule
from tests.integration.node.keyed import HARD_TIMEOUT_S, Keys


def test_neither_permission_lets_the_other_kind_of_run_pass(tmp_path):
    keys = Keys(tmp_path / "keys")
    for rule in ("allow shop call a", "allow shop publish b"):
        keys.set_rule(Rule.parse(rule))

    async def main() -> None:
        seen: asyncio.Queue[str] = asyncio.Queue()

        def note(text: str) -> None:
            seen.put_nowait(text)

        async with (
            asyncio.timeout(HARD_TIMEOUT_S),
            fdn.Node(bind="127.0.0.1:0", key_file=keys.of("n1")) as node,
            fdn.Client(node.endpoint, key_file=keys.of("shop")) as client,
        ):
            for name in "ab":
                node.serve(name, note)
                await node.subscribe(name, note)
            for send, denied, allowed in ((client.cast, "b", "a"), (client.publish, "a", "b")):
                for name in denied * 20 + allowed * 20:
                    await send(name, name)
                assert [await seen.get() for _ in range(20)] == [allowed] * 20

    asyncio.run(main())
