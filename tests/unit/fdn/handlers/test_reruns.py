import asyncio

import pytest

import fdn
from tests.unit.fdn.harness import World, virtual


@pytest.mark.parametrize("verb", ["publish", "cast"])
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("options", "runs"), [({}, 3), ({"retries": 0}, 1), ({"retries": 1}, 2), ({"retries": 9}, 3)])
@virtual
async def test_a_handler_that_raises_runs_again_within_its_retries(verb, is_async, options, runs):
    app, seen = fdn.App(), []

    def bill(items: list[int], context: fdn.Context) -> None:
        seen.append((items.pop(), context.attempt, context.redelivered))
        if context.attempt < 3:
            raise SystemExit

    async def bill_later(items: list[int], context: fdn.Context) -> None:
        bill(items, context)

    for declare in (app.subscribe, app.service):
        declare("bill", **options)(bill_later if is_async else bill)
    async with World() as world:
        [node] = await world.cluster(1, app)
        await getattr(node, verb)("bill", [7], delivery="at_least_once")
        await asyncio.sleep(2)
        assert seen == [(7, 1, False), (7, 2, True), (7, 3, True)][:runs]
        with pytest.raises(fdn.RemoteError):
            await node.call("bill", [7])
        assert len(seen) == runs + 1
