"""Links that cannot be dialled or have no room, on whole nodes over the in-memory transport."""

import asyncio

import pytest

import fdn
from fdn.transports.channel import Channel
from tests.unit.fdn.handlers.apps import app
from tests.unit.fdn.harness import Recorder, World, until, virtual


class Math:
    def nothing(self) -> None: ...

    def who(self, context: fdn.Context) -> str:
        return context.node


@virtual
async def test_a_node_that_cannot_be_dialled_is_passed_over():
    async with World() as world:
        nodes = await world.cluster(3, app(math=Math))
        nodes[1]._data.unlisten()  # its data port is gone, its control plane is well
        answers = {await nodes[2].call("math.who") for _ in range(6)}
        assert answers == {"n1", "n3"}
        with pytest.raises(fdn.Unreachable, match="nobody listens there"):
            await nodes[2].call("math.who@n2")
        for _ in range(4):
            await nodes[2].cast("math.nothing")


@virtual
async def test_a_cast_waits_for_credit_and_no_message_is_lost():
    got: list[int] = []
    gate = asyncio.Event()
    made = fdn.App()

    @made.service("sink", concurrency=1)
    async def sink(number: int) -> None:
        await gate.wait()
        got.append(number)

    async with World() as world:
        await world.start("n1", made, data={"credit_messages": 64})
        second = await world.start("n2")
        sent = 0

        async def flood() -> None:
            nonlocal sent
            for number in range(20_000):
                await second.cast("sink", number)
                sent += 1

        flooding = asyncio.create_task(flood())
        await asyncio.sleep(2)
        assert sent < 20_000  # held up by credit and by the bounds of the queue, not by memory
        assert not flooding.done()
        gate.set()
        await flooding
        await until(lambda: len(got) == 20_000)
        assert got == list(range(20_000))


@virtual
async def test_a_cast_that_finds_no_credit_in_time_was_not_sent():
    gate = asyncio.Event()
    got: list[str] = []
    made = fdn.App()

    @made.service("sink", concurrency=1)
    async def sink(value: str) -> None:
        await gate.wait()
        got.append(value)

    async with World() as world:
        await world.start("n1", made, data={"credit_messages": 16})
        second = await world.start("n2", calls={"timeout_s": 1.0})
        count = 0

        async def flood() -> None:
            nonlocal count
            while True:
                await second.cast("sink", "in")
                count += 1

        with pytest.raises(fdn.DeadlineExceeded, match="granted no credit"):
            await flood()
        gate.set()
        await until(lambda: len(got) == count)
        await second.cast("sink", "last")
        await until(lambda: len(got) == count + 1)
        assert got[-1] == "last"


@virtual
@pytest.mark.parametrize("setting", ["wait", "refuse"])
async def test_a_full_queue_makes_its_senders_wait_or_refuses(setting: str):
    async with World() as world:
        recorder = Recorder()
        server = await world.start("n1", app(slow=recorder), data={"credit_messages": 16})
        sender = await world.start("n2", data={"when_full": setting})
        await world.settle()
        await sender.call("slow.note", "open")
        connection = sender._data.links.link(server.id, Channel.DATA).connection
        assert connection is not None

        async def fill() -> None:
            for _ in range(20_000):
                await sender.cast("slow.wait", 1000.0)
            raise AssertionError("all of it went out")

        filling = asyncio.ensure_future(fill())
        await until(lambda: connection.full)
        if setting == "refuse":
            with pytest.raises(fdn.Overloaded, match=r"queue to node .* is full \(data\.when_full\)"):
                await filling
            with pytest.raises(fdn.Overloaded):
                await sender.call("slow.wait", 0.0)
            with pytest.raises(fdn.Overloaded, match="full on the data channel"):
                await sender.cast("slow.wait", 0.0, key="k")
        else:
            with pytest.raises(fdn.Overloaded):
                await sender.cast("slow.wait", 0.0, when_full="refuse")
            assert not filling.done()
            with pytest.raises(fdn.DeadlineExceeded, match="granted no credit"):
                await filling
