"""Tensors and Protobuf messages on each carrier, and what only tensors need. `test_torch.py` runs this file."""

import asyncio
import collections
import subprocess
import sys
from unittest import mock

import numpy
import pytest
import torch

import fdn
from fdn.messages import payloads
from fdn.messages.json_forms.json_schema import TypeDescriber
from fdn.messages.own_buffers import with_own_buffers
from fdn.services.gateway.bodies import write_json
from fdn.services.gateway.result_filter import ResultFilter
from fdn.settings import SharedSettings
from fdn.values import tensors
from fdn.values.type_notes import always_note
from tools.sim.values.batch import play_carriers
from tools.sim.values.carriers import CARRIERS

pytestmark = pytest.mark.timeout(600)

LARGE = 1 << 20
DTYPES = [
    *("bool", "uint8", "int16", "uint32", "int64", "float16", "float64", "complex64"),
    *("bfloat16", "float8_e4m3fn", "float8_e5m2"),
]


def sent(value):
    return payloads.encode_value(value, always_note)


def test_each_carrier():
    reached = collections.Counter()
    assert play_carriers(range(10), reached, uses_libraries=True) == []
    assert {it.partition(" to ")[0] for it in reached if " to " in it} == {*CARRIERS}
    assert reached["arrived"] > 4 * reached["refused"]


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("shape", [(), (0, 2), (2, 3), (300, 300)])
def test_a_tensor_keeps_its_dtype_and_shape(dtype, shape):
    tensor = (torch.rand(shape) * 100).to(getattr(torch, dtype))
    for value in (tensor, tensor.t()):
        copy = payloads.decode(sent(value))
        assert (type(copy), copy.dtype, copy.shape) == (torch.Tensor, value.dtype, value.shape)
        assert copy.tolist() == value.tolist()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_large_tensor_leaves_without_a_copy(dtype):
    tensor = torch.zeros(LARGE, dtype=dtype)
    [attachment] = sent({"logits": tensor}).attachments
    assert numpy.frombuffer(attachment, "u1").ctypes.data == tensor.data_ptr()


def test_a_result_that_is_encoded_later_has_its_own_memory():
    tensor = torch.zeros(4, dtype=torch.bfloat16)
    [own] = with_own_buffers([tensor])
    tensor += 1
    assert own.tolist() == [0] * 4


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("make", "remedy"),
    [
        (lambda: torch.empty(2, device="meta"), r"device meta; send tensor.cpu\(\)"),
        (lambda: torch.eye(2).to_sparse(), "to_dense"),
        (lambda: torch.quantize_per_tensor(torch.eye(2), 0.1, 0, torch.qint8), "dequantize"),
        (lambda: torch.nested.nested_tensor([torch.ones(1), torch.ones(2)]), "unbind"),
    ],
)
def test_a_tensor_without_dense_elements_here_is_refused_with_the_remedy(make, remedy):
    with pytest.raises(fdn.BadRequest, match=rf"{remedy}.* at `\$.logits`"):
        sent({"logits": make()})


def test_a_sender_may_refill_and_each_receiver_may_write():
    async def main():
        seen = asyncio.Queue()

        def change(tensor: torch.Tensor) -> None:
            seen.put_nowait((int(tensor.min()), int(tensor.max())))
            tensor.fill_(-1)

        async with (
            fdn.Node(bind="tcp://127.0.0.1:0") as receiver,
            fdn.Node(bind="tcp://127.0.0.1:0", join=[receiver.endpoint]) as sender,
            fdn.Client(receiver.endpoint) as client,
        ):
            for party in (receiver, receiver, client):
                await party.subscribe("frames", change)
            while not await sender.publish("frames", torch.full((1,), 7)):
                await client.ping()  # until the sender knows the subscriptions
            shared = sender.shared_array(LARGE, "float32")
            shared[:] = 9
            tensor = torch.empty(LARGE, dtype=torch.bfloat16)
            for number in range(4):
                await sender.publish("frames", tensor.fill_(number), delivery="at_least_once")
            await sender.publish("frames", shared, delivery="at_least_once")
            found = [await seen.get() for _ in range(18)]
        assert sorted(found) == [(it, it) for it in (0, 1, 2, 3, 7, 9) for _ in range(3)]

    asyncio.run(main())


@pytest.mark.parametrize("staging_bytes", [0, 64 << 20], ids=["frames", "shared_memory"])
def test_only_a_tensor_with_one_reader_takes_the_received_memory(staging_bytes):
    settings = fdn.Settings(shared=SharedSettings(staging_bytes_max=staging_bytes))
    app = fdn.App()
    seen = asyncio.Queue()

    def change(tensor: torch.Tensor) -> None:
        seen.put_nowait(int(tensor.max()))
        tensor.fill_(9)

    def fail(tensor: torch.Tensor) -> None:
        change(tensor)
        raise fdn.RetryAfter(0.01)

    app.service("once")(change)
    app.service("twice", retries=1)(fail)
    app.subscribe("once")(change)
    app.subscribe("twice", retries=1)(fail)
    app.subscribe("both")(change)
    app.subscribe("both")(lambda tensor: change(tensor))

    async def main(copies):
        async with (
            fdn.Node(app, settings=settings, bind="tcp://127.0.0.1:0") as receiver,
            fdn.Node(settings=settings, bind="tcp://127.0.0.1:0", join=[receiver.endpoint]) as sender,
        ):
            tensor = torch.ones(LARGE, dtype=torch.bfloat16)
            await sender.call("once", tensor, wait=True, timeout=60)
            await seen.get()
            sends = [(sender.call, "once"), (sender.cast, "once"), (sender.publish, "once")]
            sends += (sender.cast, "twice"), (sender.publish, "twice"), (sender.publish, "both")
            for send, name in sends:
                copies.clear()
                await send(name, tensor)
                runs = 1 if name == "once" else 2
                assert [await seen.get() for _ in range(runs)] == [1] * runs
                assert copies == [runs > 1] * runs, (send, name)
            assert tensor.max() == 1

    copies, writable = [], tensors._writable
    with mock.patch.object(tensors, "_writable", lambda it: copies.append((own := writable(it)) is not it) or own):
        asyncio.run(main(copies))


def test_the_gateway_shows_the_form_of_a_dtype_that_numpy_lacks():
    schema = TypeDescriber().describe(torch.Tensor)
    form = payloads.decode_masked(sent(torch.ones(1, dtype=torch.bfloat16)))
    assert write_json(ResultFilter({}).shown(form, schema)) == b'{"dtype":"bfloat16","bits":[16256]}'


def test_a_program_without_torch_reads_an_array_or_refuses_by_name():
    program = """
import sys, numpy, fdn
from fdn.messages.payloads import decode, decoder_for
body = bytes.fromhex(sys.argv[1])
print(decode(body, decoder_for(numpy.ndarray)))
try:
    decode(body)
except fdn.BadRequest as error:
    print(error.message, "torch" in sys.modules)
"""
    printed = subprocess.check_output([sys.executable, "-c", program, bytes(sent(torch.arange(3))).hex()], text=True)
    assert printed.startswith("[0 1 2]\n")
    assert printed.endswith("no codec 'torch.Tensor'; import its class in that program False\n")
