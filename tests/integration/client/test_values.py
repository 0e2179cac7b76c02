"""Nodes and clients encode and decode the same values, and raise the same errors."""

import asyncio
import collections
import dataclasses
import datetime
import decimal
import enum
import ipaddress
import pathlib
import random
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Callable
from typing import Annotated, Any, Literal

import msgspec
import numpy
import pydantic
import pytest

import fdn
import fdn.sync
from fdn.errors import from_wire, to_wire
from fdn.testing import Cluster, virtual


class Kind(enum.Enum):
    PDF = "pdf"


class Level(enum.IntEnum):
    HIGH = 3


class Markup(str):
    __slots__ = ()


class Options(msgspec.Struct, rename="camel", omit_defaults=True):
    dry_run: Any = False
    left_out: int | msgspec.UnsetType = msgspec.UNSET


class Tagged(msgspec.Struct, tag=2, array_like=True):
    content: Any


@dataclasses.dataclass
class Box:
    content: Any


class Wrapper(pydantic.BaseModel):
    number: int = pydantic.Field(alias="theNumber")


Pair = collections.namedtuple("Pair", "first second")


def random_value(rng: random.Random, depth: int = 3) -> Any:
    moment = datetime.datetime(1960, 1, 1) + datetime.timedelta(rng.randrange(300_000), 0, rng.choice([0, 123_456]))
    leaves: list[Any] = [
        *(None, True, rng.random(), rng.randrange(-(2**63), 2**64) >> rng.randrange(64), "é" * rng.randrange(200)),
        *(rng.randbytes(rng.randrange(300)), bytearray(b"ab"), moment.replace(tzinfo=datetime.UTC)),
        *(moment, moment.date(), moment.time(), datetime.timedelta(seconds=rng.random()), Markup("<b>")),
        *(uuid.UUID(int=rng.getrandbits(128)), decimal.Decimal(rng.randrange(999)) / 100, Kind.PDF, Level.HIGH),
        *({rng.randrange(9), 10}, frozenset("a"), numpy.arange(rng.randrange(9)), numpy.float64(2), Options()),
        Wrapper(theNumber=rng.randrange(9)),
    ]
    if not depth or rng.random() < 0.3:
        return rng.choice(leaves[: rng.choice([8, len(leaves)])])
    a, b = random_value(rng, depth - 1), random_value(rng, depth - 1)
    return rng.choice(
        [
            [a, b],
            (a,),
            {"a": a, 7: b, (1, 2): 3},
            Options(a),
            Tagged(a),
            Box(a),
            Pair(a, b),
            collections.OrderedDict(a=a),
        ]
    )


@pytest.mark.long
@pytest.mark.timeout(60)
def test_all_four_api_variants_send_the_same_bytes():
    app = fdn.App()

    @app.service("bytes")
    def received_bytes(body: msgspec.Raw) -> bytes:
        return bytes(body)

    rng = random.Random(30)
    values = [random_value(rng) for _ in range(200)]

    async def from_asyncio(endpoint: str) -> list[list[bytes]]:
        async with fdn.Node(join=[endpoint]) as node, fdn.Client(endpoint) as client:
            return [await asyncio.gather(*(face.call("bytes", it) for it in values)) for face in (node, client)]

    with fdn.sync.Node(app) as node, fdn.sync.Client(node.endpoint) as client:
        sent = [[face.call("bytes", value) for value in values] for face in (node, client)]
        sent += asyncio.run(from_asyncio(node.endpoint))
    for value, *bodies in zip(values, *sent, strict=True):
        assert len(set(bodies)) == 1, value
    assert len(set(sent[0])) > 100


def test_a_script_with_plain_values_does_not_import_msgspec():
    script = (
        "import sys, fdn.sync; from fdn.client.codec import encode; fdn.sync.Client('n1:1');"
        "encode({'a': [(1, 2.0), None, b'', True]}); assert not {'msgspec', 'asyncio'} & {*sys.modules}"
    )
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"
    tricks: int = pydantic.Field(0, ge=0, serialization_alias="knownTricks")


class Upload(pydantic.BaseModel, strict=True):
    id: uuid.UUID
    dry_run: bool = pydantic.Field(False, alias="dryRun")
    at: datetime.datetime
    kind: Kind
    tags: set[str]
    content: bytes
    path: pathlib.Path
    address: ipaddress.IPv4Address
    password: pydantic.SecretStr


class Parcel(msgspec.Struct):
    upload: Upload
    at: datetime.datetime
    content: bytes


UPLOAD = Upload(
    id=uuid.UUID(int=7),
    dryRun=True,
    at=datetime.datetime(2026, 1, 2),
    kind=Kind.PDF,
    tags={"a"},
    content=b"\xff",
    path=pathlib.Path("a/b"),
    address=ipaddress.IPv4Address("10.0.0.1"),
    password=pydantic.SecretStr("secret"),
)
Pet = Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]
CASES: list[tuple[Any, Any]] = [
    (Upload, UPLOAD),
    (Upload, UPLOAD.model_copy(update={"content": bytes(300_000)})),
    (Parcel, Parcel(UPLOAD, UPLOAD.at, bytes(300_000))),
    (list[Dog] | None, [Dog(tricks=2)]),
    (Cat | Dog, Dog(tricks=2)),
    (dict[str, Pet], {"a": Cat()}),
    (Options, Options(dry_run=True)),
    (uuid.UUID, UPLOAD.id),
]


def echo_of(kind: Any, expected: Any) -> Callable[..., Any]:
    def echo(value: kind, times: int) -> Any:
        assert value == expected
        return value

    return echo


@virtual
async def test_typed_values_are_arguments_results_and_events_on_nodes_and_clients():
    async with Cluster(2) as cluster:
        client = cluster.client(1)
        for number, (kind, value) in enumerate(CASES):
            cluster[0].serve(f"node{number}", echo_of(kind, value))
            await client.serve(f"client{number}", echo_of(kind, value))
            on_node = await cluster[0].subscribe(f"e.{number}", payload=kind)
            on_client = await client.subscribe(f"e.{number}", payload=kind)
            await cluster.advance(1)
            for face in (cluster[1], client):
                for target in (f"node{number}", f"client{number}"):
                    assert await face.call(target, [value, 1], returns=kind) == value
                await face.publish(f"e.{number}", value)
                assert (await anext(on_node)).payload == (await anext(on_client)).payload == value


@virtual
async def test_a_model_validates_what_it_receives():
    async def count(dogs: AsyncIterator[Dog]) -> int:
        return sum([dog.tricks async for dog in dogs])

    async with Cluster(1) as cluster:
        client = cluster.client()
        for name, serve in (("node", cluster[0].serve), ("client", client.serve)):
            for served in (serve(name, echo_of(Dog, None)), serve(f"{name}s", count)):
                if served is not None:
                    await served
            with pytest.raises(fdn.BadRequest, match=r"Dog\.tricks: Input should be greater"):
                await client.call(name, [{"tricks": -1}, 1])
            assert await client.call(f"{name}s", items=[Dog(tricks=2), Dog(tricks=3)]) == 5


class QuotaExceeded(fdn.Denied):
    def __init__(self, used: int) -> None:
        super().__init__(f"{used} bytes are used", hint="delete files")
        self.used = used


@dataclasses.dataclass
class Closed(fdn.Error):
    until: str


class Busy(fdn.Error):
    wire_code = "shop_busy"
    retryable = True


@virtual
async def test_an_error_class_of_the_application_reaches_the_caller():
    errors = [QuotaExceeded(7), Closed("Monday"), Busy(5)]  # type: ignore[arg-type]

    def fail(number: int) -> None:
        raise errors[number]

    async with Cluster(2) as cluster:
        cluster[0].serve("fail", fail)
        await cluster.advance(1)
        for face in (cluster[1], cluster.client(1)):
            got = await asyncio.gather(*(face.call("fail", n) for n in range(3)), return_exceptions=True)
            assert [*map(type, got)] == [QuotaExceeded, Closed, Busy]
            assert (got[0].used, str(got[0]), got[0].node_name) == (7, "7 bytes are used; delete files", "n1")
            assert (got[1].until, got[2].retryable, str(got[2])) == ("Monday", True, "5")


def test_an_unknown_error_class_becomes_its_base_class_and_survives_a_relay():
    sent = to_wire(QuotaExceeded(7))
    sent["subclass"]["names"] = ["unknown:Error", "os:system"]
    relayed = from_wire(sent)
    assert type(relayed) is fdn.Denied
    assert to_wire(relayed)["subclass"] == sent["subclass"]
