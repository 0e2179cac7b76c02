"""A received dataclass matches what the release 7d94a01a has stored for it: the fields that its sender gave."""

import dataclasses
from typing import Any

import msgspec
import pytest

import fdn
from fdn.messages.payloads import decoder_of
from fdn.testing import Cluster, replay, virtual


@dataclasses.dataclass
class Line:
    item: str
    count: int = 1
    note: bytes = b"none"


class Pair(msgspec.Struct):
    item: str
    count: int = 2


def received(sent):
    return decoder_of(list[Line]).decode(msgspec.msgpack.encode(sent))


@virtual
async def test_a_received_dataclass_repeats_its_id_and_finds_its_twin():
    app = fdn.App("shop")

    @app.task(unique=True)
    async def untyped(lines: Any, shop: str = "main") -> None: ...

    @app.task(unique=True)
    async def paired(lines: list[Pair]) -> None: ...

    cases = [
        (untyped, [{"item": "a"}], received, True),
        ("untyped", [{"item": "b", "count": 1}], received, True),
        (untyped, [{"item": "c", "count": 3}, {"item": "d"}], received, True),
        (untyped, [{"item": "e"}], lambda _: received([{"item": "e", "count": 2}]), False),
        (untyped, [{"item": "f"}], lambda _: [dataclasses.asdict(Line("f"))], False),
        (paired, [{"item": "g"}], received, False),  # the function gets another count
    ]
    async with Cluster(1, app=app) as cluster, cluster.client() as client:
        for task in (untyped, paired):  # the leader learns the parameters
            await (await client.submit(task, [])).result(30)
        for task, sent, again, is_equal in cases:
            first = await client.submit(task, sent, after="1h")
            for face in (cluster[0], client):
                twin = await face.submit(task, again(sent), after="1h")
                assert (twin.id == first.id) == is_equal, sent
                if is_equal:
                    await face.submit(task, again(sent), id=first.id, after="1h")
                else:
                    with pytest.raises(fdn.Conflict):
                        await face.submit(task, again(sent), id=first.id, after="1h")


async def book(lines: Any) -> None: ...


def shop(convert):
    app = fdn.App("shop")

    @app.workflow
    async def order(flow: fdn.Flow, lines: list[Line]) -> None:
        await flow.step(book, convert(lines))

    return app


def test_a_step_that_gets_the_builtins_of_a_received_dataclass_fits_its_history(tmp_path):
    sent = [{"item": "a"}, {"item": "b", "count": 2}]

    @virtual
    async def record():
        async with Cluster(1, app=shop(lambda _: sent)) as cluster:
            run = await cluster[0].submit("order", sent)
            await run.result(30)
            (tmp_path / "history").write_bytes(await run.export())

    record()
    replay(shop(msgspec.to_builtins), tmp_path / "history")
    with pytest.raises(AssertionError, match="other arguments"):
        replay(shop(lambda lines: msgspec.to_builtins([Line("a", 2), lines[1]])), tmp_path / "history")
