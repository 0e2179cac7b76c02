import asyncio
import collections
import contextlib
import contextvars
from collections.abc import AsyncIterator

import pytest

import fdn
from fdn.testing import Cluster, virtual

app = fdn.App()


def plain(number: int):
    return 1 / number


async def waits(number: int):
    await asyncio.sleep(number)
    return 1 / number


for handler in (plain, waits):
    app.service(handler.__name__, retries=0)(handler)
    app.subscribe(handler.__name__, retries=0)(handler)
app.service("thread", threads=1, retries=0)(plain)
app.service("narrow", concurrency=1, mailbox_max=1)(waits)
app.service("unsendable")(lambda: object())


@app.service("echo")
async def echo(numbers: AsyncIterator[int]):
    async for number in numbers:
        yield 1 / number


class Counts(fdn.Observer):
    def __init__(self):
        self.open, self.ended, self.peers = set(), collections.Counter(), set()

    def begin(self, activity, target, envelope):
        token = activity, object()
        self.open.add(token)
        return token

    def end(self, token, peer, error):
        self.ended[token[0] + (f" {type(error).__name__}" if error else "")] += 1
        self.peers.add((token[0], peer[:2]))
        self.open.remove(token)


class Broken(Counts):
    def begin(self, activity, target, envelope):
        raise ValueError

    def end(self, token, peer, error):
        self.ended[error is None] += 1
        raise ValueError


async def each(send, target, **options):
    for number in (1, 1, 1, 0, 1, 1):
        with contextlib.suppress(fdn.RemoteError):
            await send(target, number, **options)


async def read(stream):
    return [item async for item in stream]


CALLS = {"call.out": 5, "call.out RemoteError": 1, "call.in": 5, "call.in ZeroDivisionError": 1}
CASTS = {"cast.out": 6, "cast.in": 5, "cast.in ZeroDivisionError": 1}
EVENTS = {"event.out": 6, "event.in": 5, "event.in ZeroDivisionError": 1}
OPTIONS = ({}, {"key": "k"}, {"delivery": "at_least_once"})
CASES = [
    *((lambda n, t=t: each(n.call, t), CALLS) for t in ("plain", "waits", "thread")),
    *((lambda n, t=t, o=o: each(n.cast, t, **o), CASTS) for t in ("plain", "waits", "thread") for o in OPTIONS),
    *((lambda n, t=t, o=o: each(n.publish, t, **o), EVENTS) for t in ("plain", "waits") for o in OPTIONS),
    (lambda n: each(n.call, "plain", policy=fdn.Policy(retries=1)), CALLS),
    (lambda n: n.publish("iterated"), {"event.out": 1, "event.in": 1}),
    (lambda n: n.publish("waits", "x"), {"event.out": 1, "event.in BadRequest": 1}),
    (lambda n: n.call("nobody"), {"call.out NotFound": 1}),
    (lambda n: n.cast("nobody"), {"cast.out NotFound": 1}),
    (lambda n: read(n.stream("nobody")), {"call.out NotFound": 1}),
    (lambda n: n.call("plain", object()), {"call.out BadRequest": 1}),
    (lambda n: n.call("waits", "x"), {"call.out BadRequest": 1, "call.in BadRequest": 1}),
    (lambda n: n.call("waits", 9, timeout=1), {"call.out DeadlineExceeded": 1, "call.in CancelledError": 1}),
    (lambda n: read(n.stream("waits", 9, timeout=1)), {"call.out DeadlineExceeded": 1, "call.in CancelledError": 1}),
    (lambda n: asyncio.wait_for(n.call("waits", 9), 1), {"call.out CancelledError": 1, "call.in CancelledError": 1}),
    (
        lambda n: asyncio.gather(*(n.call("narrow", 1, retry=1) for _ in range(3))),
        {"call.out": 2, "call.in": 2, "call.out Overloaded": 2, "call.in Overloaded": 2},
    ),
    (lambda n: read(n.stream("echo", items=[1, 2])), {"call.out": 1, "call.in": 1, "item.out": 4, "item.in": 4}),
    (
        lambda n: read(n.stream("echo", items=[1, 0])),
        {"call.out RemoteError": 1, "call.in ZeroDivisionError": 1, "item.out": 3, "item.in": 3},
    ),
]


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("setup", ["alone", "broken", "several", "intercepted"])
@virtual
async def test_every_message_begins_and_ends_once_on_each_side(setup, caplog):
    counts = Broken() if setup == "broken" else Counts()
    observers = [Broken(), counts, counts] if setup == "several" else [counts]
    options = {"observers": observers, "interceptors": [fdn.Interceptor()] * (setup == "intercepted")}
    async with Cluster() as cluster:
        await cluster.start("n1", app, **options)
        node = await cluster.start("n2", **options)
        await cluster[0].subscribe("iterated")
        await cluster.settle()
        for place, (act, expected) in enumerate(CASES):
            counts.ended.clear()
            with contextlib.suppress(fdn.Error, TimeoutError):
                await act(node)
            await cluster.advance(6)
            wanted = collections.Counter(expected)
            if setup == "broken":
                wanted = collections.Counter(" " not in name for name in wanted.elements())
            assert (dict(counts.ended), counts.open) == (dict(wanted), set()), f"case {place}"
        if setup == "alone":
            with pytest.raises(fdn.BadRequest):
                await node.call("unsendable")
            assert counts.ended["call.out BadRequest"] == counts.ended["call.in BadRequest"] == 1
    if setup == "broken":
        assert 0 < caplog.text.count("observer Broken has failed") < 12
    else:
        assert {("call.out", "n1"), ("call.in", "n2"), ("cast.in", "n2"), ("event.in", "n2")} <= counts.peers


@virtual
async def test_a_plain_handler_stays_inline_and_shares_the_context_of_begin():
    variable, seen = contextvars.ContextVar("variable", default=""), []

    class Marks(fdn.Observer):
        def begin(self, activity, target, envelope):
            if activity.endswith(".in"):
                variable.set(variable.get() + activity)

    def note(number: int):
        seen.append((asyncio.current_task(), variable.get()))

    marked = fdn.App(observers=[Marks()])
    marked.service("note")(note)
    async with Cluster(2, app=marked) as cluster:
        await cluster[0].subscribe("note", note)
        await each(cluster[1].cast, "note@n1")
        await cluster[1].call("note@n1", 1)
        await cluster[1].publish("note", 1)
        await cluster.advance(1)
    assert seen == [(None, "cast.in")] * 6 + [(None, "call.in"), (None, "event.in")]


class Waits(fdn.Observer):
    async def end(self, token, peer, error):
        pass


@pytest.mark.parametrize("wrong", [Counts, fdn.Interceptor(), Waits()])
def test_an_invalid_observer_is_refused(wrong):
    with pytest.raises(fdn.ConfigError, match="pass an instance"):
        fdn.Node(observers=[wrong])
