import asyncio

import pytest

import fdn
from fdn.errors import BadRequest, Denied, NotFound
from fdn.testing import until, virtual
from tests.unit.fdn.services.federation.bridges import World

app = fdn.App()


@app.service("math")
class Math:
    async def add(self, a: int, b: int) -> int:
        return a + b


@virtual
async def test_links_are_made_changed_and_ended_while_it_runs(monkeypatch: pytest.MonkeyPatch):
    async with World(monkeypatch) as world:
        west = await world.start("west", "w1", app)
        east = await world.start("east", "e1")
        answers, there = east._control.requests, west._control.requests
        with pytest.raises(Denied, match="has no link to a cluster 'east'"):
            await there.handle_locally("fdn.federation.exports", {"cluster": "east"})
        await there.handle_locally("fdn.federation.set", {"name": "east", "new": True, "exports": ["math"]})
        await answers.handle_locally("fdn.federation.set", {"name": "west", "new": True, "gateways": ["memory://w1"]})
        await until(lambda: east.registry.instances("west.math"), "it is imported")
        assert await east.call("west.math.add", [2, 3]) == 5
        (row,) = await answers.handle_locally("fdn.federation.ls", None)
        assert (row["link"], row["state"], row["services"], row["calls"]) == ("west", "up", ["west.math"], 1)
        await there.handle_locally("fdn.federation.set", {"name": "east", "new": False, "exports": []})
        await until(lambda: not east.registry.instances("west.math"), "it is withdrawn over there")
        await there.handle_locally("fdn.federation.set", {"name": "east", "new": False, "exports": [">"]})
        await until(lambda: east.registry.instances("west.math"), "it is offered again")
        await answers.handle_locally("fdn.federation.unlink", "west")
        with pytest.raises(NotFound):
            await east.call("west.math.add", [2, 3])
        assert await answers.handle_locally("fdn.federation.ls", None) == []


@virtual
async def test_invalid_federation_requests_are_refused(monkeypatch: pytest.MonkeyPatch):
    async with World(monkeypatch) as world:
        east = await world.start("east", "e1")
        ask = east._control.requests.handle_locally
        for request, payload, error in [
            ("set", {"name": "west"}, BadRequest),
            ("set", {"name": "west", "new": True, "color": 1}, BadRequest),
            ("set", {"name": "west", "new": True, "exports": ["a..b"]}, BadRequest),
            ("set", {"name": "east", "new": True}, BadRequest),
            ("set", {"name": "west", "new": True, "gateways": 7}, BadRequest),
            ("set", {"name": "west", "new": False}, NotFound),
            ("unlink", "west", NotFound),
            ("unlink", [], NotFound),
            ("exports", 7, BadRequest),
        ]:
            with pytest.raises(error):
                await ask(f"fdn.federation.{request}", payload)


@virtual
async def test_a_gateway_does_not_import_a_service_that_it_serves_itself(monkeypatch: pytest.MonkeyPatch):
    async with World(monkeypatch) as world:
        await world.start("west", "w1", app, east={"exports": [">"]})
        east = await world.start("east", "e1", app, west={"gateways": ["w1"], "same_names": True})
        await until(lambda: east._parts.get("federation")._links["west"].state.state == "up", "the link is up")
        (own,) = east.registry.instances("math")
        assert own.beyond is None
        assert await east.call("math.add", [2, 3]) == 5
        await east.withdraw("math")
        await until(lambda: east.registry.instances("math"), "now it is imported")
        assert east.registry.instances("math")[0].beyond is not None
        east.serve("math", Math)  # and yields at once
        assert east.registry.instances("math")[0].beyond is None
        await answer_unlink(east)
        assert await east.call("math.add", [2, 3]) == 5


@virtual
async def test_one_of_two_concurrent_unlinks_finds_no_link(monkeypatch: pytest.MonkeyPatch):
    async def run_later(loop, change, timeout_s):
        await asyncio.sleep(0)  # the planes of a real node have separate loops
        return await change()

    monkeypatch.setattr("fdn.services.federation.part.run_on", run_later)
    async with World(monkeypatch) as world:
        east = await world.start("east", "e1", west={"exports": [">"]})
        outcomes = await asyncio.gather(answer_unlink(east), answer_unlink(east), return_exceptions=True)
        assert [type(it) for it in outcomes] == [type(None), NotFound]


async def answer_unlink(node: fdn.Node) -> None:
    await node._control.requests.handle_locally("fdn.federation.unlink", "west")
