"""The guide's recipe for data frames, and record arrays, between real nodes and clients."""

import asyncio
import re
from pathlib import Path

import numpy
import pandas
import pyarrow
import pytest

import fdn
from fdn.messages.payloads import encode

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).parents[3] / "docs/how-to/send-large-things.md"
RECIPE: dict = {}
exec(re.search(r"<!-- file: tables.py -->\n```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1], RECIPE)  # noqa: S102
pack, unpack = RECIPE["pack"], RECIPE["unpack"]
COUNT = 1_500_000

app = fdn.App("tables")


@app.service("echo")
async def echo(value: numpy.ndarray) -> numpy.ndarray:
    return value


@app.task
async def keep(value: numpy.ndarray) -> numpy.ndarray:
    return value


async def on_each_route(sent, folder, *, client_submits):
    """Yield the value as a node and a client get it from a call and an event, and one of them from a task."""
    async with (
        fdn.Node(app, name="n1", data_dir=str(folder)) as server,
        fdn.Node(name="n2", join=[server.endpoint]) as node,
        fdn.Client(server.endpoint) as client,
    ):
        for receiver in (node, client):
            yield await receiver.call("echo", sent, timeout=60)
            async with await receiver.subscribe("table") as events:
                await server.publish("table", sent)
                yield (await asyncio.wait_for(anext(events), 60)).payload
        yield await (await (client if client_submits else node).submit(keep, sent)).result(timeout=120)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_data_frame_of_50_megabytes_arrives_equal_and_is_read_in_place(tmp_path):
    numbers = numpy.arange(COUNT)
    frame = pandas.DataFrame(
        {
            "price": numbers / 4,
            "at": pandas.date_range("2030-01-01", periods=COUNT, freq="s", tz="Europe/Berlin"),
            "city": pandas.Categorical.from_codes(numbers % 2, ["Köln", "Oslo"]),
            "note": pyarrow.array(numbers).cast("string").to_pandas(),
            "stock": pandas.arrays.IntegerArray(numbers.astype("i4"), numbers % 7 == 0),
        }
    ).set_axis(numbers[::-1])
    packed = pack(pyarrow.table(frame))
    assert packed.nbytes > 50_000_000

    async def main():
        async for arrived in on_each_route(packed, tmp_path, client_submits=True):
            table = unpack(arrived)
            buffers = [it for column in table.columns for chunk in column.chunks for it in chunk.buffers() if it]
            assert all(0 <= it.address - arrived.ctypes.data < arrived.nbytes for it in buffers if it.size)
            received = table.to_pandas(split_blocks=True)
            assert numpy.shares_memory(received["price"].to_numpy(), arrived)
            assert received.equals(frame)
            assert [*received.dtypes] == [*frame.dtypes]

    asyncio.run(main())


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_record_array_of_50_megabytes_arrives_equal(tmp_path):
    numbers = numpy.arange(COUNT)
    sent = numpy.rec.fromarrays(
        [numbers, numbers / 4, numpy.resize(["José", "Ada"], COUNT + 1)[1:], numbers % 256],
        numpy.dtype([("id", ">i8"), ("price", "f8"), ("name", "U4"), ("level", "u1")], align=True),
    )
    assert sent.nbytes > 50_000_000

    async def main():
        async for arrived in on_each_route(sent, tmp_path, client_submits=False):
            assert (type(arrived), arrived.dtype, arrived.flags.writeable) == (numpy.recarray, sent.dtype, False)
            assert numpy.array_equal(arrived, sent)

    asyncio.run(main())


def test_a_shared_array_of_structures_travels_as_a_handle():
    async def main():
        async with fdn.Node(name="n1") as receiver, fdn.Node(name="n2", join=[receiver.endpoint]) as sender:
            events = await receiver.subscribe("rows")
            rows = sender.shared_array(100_000, [("id", "i4"), ("name", "U3")]).view(numpy.recarray)
            rows[:] = (7, "Ada")
            await sender.publish("rows", rows[10:])
            arrived = (await asyncio.wait_for(anext(events), 60)).payload
            assert numpy.array_equal(arrived, rows[10:])
            rows.id[10] = 8
            assert arrived.id[0] == 8  # both map the same memory

    asyncio.run(main())


def test_the_refusal_of_a_table_names_the_recipe():
    for table in (pandas.DataFrame({"a": [1]}), pyarrow.table({"a": [1]})):
        with pytest.raises(fdn.BadRequest, match="Data frames"):
            encode({"table": table})
    assert "\n## Data frames\n" in GUIDE.read_text()
