"""An unexpected exception loses its credentials on every carrier, and an error for the caller arrives unchanged."""

import asyncio
import dataclasses
import logging
import traceback

import pydantic
import pytest

import fdn
from fdn.errors import from_wire, to_wire
from fdn.testing import Cluster, virtual
from fdn.values.exception_reports import message_of

URL = "postgres://shop:" + "hunter2@db"
REDACTED = "postgres://shop:[redacted]@db"
app = fdn.App("shop")


def connect(*_):
    raise ConnectionError(URL)


def text_of(error):
    return f"{''.join(traceback.format_exception(error))} {error.args} {vars(error)}"


def with_note():
    error = OSError("down")
    error.add_note(URL)
    return error


def caused(error):
    error.__cause__ = OSError(URL)
    return error


@pytest.mark.parametrize(
    "error",
    [
        OSError(URL),
        KeyError({"dsn": URL}),
        with_note(),
        caused(ValueError("down")),
        caused(fdn.RemoteError("down", remote_type="OSError")),
        ExceptionGroup("several", [ValueError(), ExceptionGroup("inner", [OSError(URL)])]),
        OSError(URL + " " + "x" * 1_000_000),
    ],
    ids=["message", "argument", "note", "cause", "context of a relayed error", "group", "long"],
)
def test_the_wire_form_of_an_exception_has_no_credential(error):
    assert REDACTED in str(to_wire(error))
    assert "hunter2" not in str(to_wire(error))


def test_a_message_that_is_cut_inside_its_password_shows_none_of_it():
    assert "hunt" not in message_of(OSError(URL.rjust(4096 + len("er2@db"))))


def test_the_exception_of_a_peer_that_does_not_redact_is_redacted():
    assert "hunter2" not in text_of(from_wire({"code": "remote", "message": URL, "traceback": URL}))


class Declined(Exception):
    def __init__(self, token):
        super().__init__(f"token={token}")
        self.retry_with = f"token={token}"


class Expired(fdn.Denied):
    renew_at = ""


class Checked(pydantic.BaseModel):
    name: str

    check = pydantic.field_validator("name")(lambda name: connect())


@dataclasses.dataclass
class Balance:
    cents: int = 0


@app.service("pay")
async def pay() -> None:
    connect()


@app.service("validate")
async def validate(value: Checked) -> None:
    pass


@app.service("items")
async def items():
    yield 1
    connect()


@app.service("refuse")
async def refuse() -> None:
    error = Expired("token=abc has expired", hint="send token=new", url=URL)
    error.renew_at = URL
    raise error


@app.task(retries=0)
async def mail() -> None:
    connect()


@app.task(retries=0)
async def wrapped() -> None:
    raise caused(fdn.Error("the database is down"))


async def charge() -> None:
    connect()


async def decline() -> None:
    raise Declined("abc")


@app.workflow
async def order(flow: fdn.Flow) -> None:
    await flow.step(charge, retries=0)


@app.workflow
async def declined(flow: fdn.Flow) -> list[str]:
    try:
        await flow.step(decline, retries=0, raises=Declined)
    except Declined as error:
        return [str(error), error.retry_with]
    return []


@app.actor("account")
class Account:
    state: Balance
    me: fdn.ActorContext

    async def debit(self) -> None:
        connect()

    async def remind(self) -> None:
        self.me.alarm(self.debit, after=0.1)


@app.child
async def crawler() -> None:
    connect()


async def raised(work):
    with pytest.raises(fdn.Error) as caught:
        await work
    return text_of(caught.value)


async def by_stream(cluster, node):
    async def read():
        async with node.stream("items") as stream:
            return [it async for it in stream]

    return await raised(read())


async def by_run(node, task):
    run = await node.submit(task)
    shown = await raised(run.result())
    return f"{shown} {await run.info()} {await run.steps() if task is order else ''}"


async def by_alarm(cluster, node):
    await node.actor(Account, "ann").remind()
    await cluster.advance(120)
    return str(await node.problems.ls())


async def by_child(cluster, node):
    tree = await node.spawn(fdn.Child(crawler))
    await cluster.advance(1)
    return str(await tree.children())


async def by_client(cluster, node):
    async with cluster.client() as client:
        await client.serve("foreign", charge)
        return await raised(node.call("foreign"))


async def by_check(cluster, node):
    node.serve("checked", charge, checks=[fdn.Check(charge)])
    await cluster.advance(5)
    return str(node.registry.instances("checked"))


CARRIERS = {
    "call": lambda cluster, node: raised(node.call("pay")),
    "validator": lambda cluster, node: raised(node.call("validate", {"name": "ann"})),
    "stream": by_stream,
    "task": lambda cluster, node: by_run(node, mail),
    "cause in a task": lambda cluster, node: by_run(node, wrapped),
    "step": lambda cluster, node: by_run(node, order),
    "actor": lambda cluster, node: raised(node.actor(Account, "ann").debit()),
    "alarm": by_alarm,
    "child": by_child,
    "serving client": by_client,
    "health check": by_check,
}


@pytest.mark.parametrize("carrier", CARRIERS)
@virtual
async def test_no_carrier_of_an_exception_shows_its_credential(carrier):
    async with Cluster() as cluster:
        shown = await CARRIERS[carrier](cluster, await cluster.start("", app))
    assert REDACTED in shown
    assert "hunter2" not in shown


@virtual
async def test_the_log_line_of_a_failed_queue_item_has_no_credential(caplog):
    async with Cluster(1) as cluster:
        queue = cluster[0].queue("jobs", tries=1)
        await queue.put(b"job")
        with caplog.at_level(logging.WARNING), pytest.raises(ConnectionError):
            async with asyncio.timeout(10), await queue.acquire():
                connect()
    assert [REDACTED in it for it in caplog.messages if "postgres" in it] == [True]


@virtual
async def test_an_error_that_is_meant_for_the_caller_arrives_unchanged():
    async with Cluster() as cluster:
        node = await cluster.start("", app)
        with pytest.raises(Expired, match="token=abc has expired; send token=new") as caught:
            await node.call("refuse")
        assert caught.value.facts["url"] == caught.value.renew_at == URL
        assert await (await node.submit(declined)).result() == ["token=abc", "token=abc"]
