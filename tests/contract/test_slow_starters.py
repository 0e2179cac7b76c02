"""On all four classes, calls and streams wait for a service, and a stream's start has its own retries and limit.

Each case gets a `Caller` of one class, and the node that it does not use. A blocking class makes the virtual clock run
at real speed, so the durations are short.
"""

import asyncio
import itertools
import threading
from collections.abc import AsyncIterator
from typing import Protocol

import msgspec
import pytest

import fdn
from fdn.calls.readiness import require_healthy
from fdn.forwarding import call_gateway
from fdn.testing import until
from tests.contract.differences import CLASSES
from tests.contract.forms import PATIENCE_S
from tests.contract.stage import Scene, blocks, call, opened, running_cluster


class Caller:
    """One class, whose methods the cases await."""

    def __init__(self, kind, api, cluster):
        self.kind = kind
        self.api = api
        self.cluster = cluster
        self.name = Scene(kind).name

    async def call(self, *arguments, **options):
        return await call(self.kind, lambda: self.api.call(self.name, *arguments, **options))

    async def stream(self, *arguments, into=None, **options):
        items = [] if into is None else into
        if blocks(self.kind):
            await asyncio.to_thread(lambda: items.extend(self.api.stream(self.name, *arguments, **options)))
        else:
            async for item in self.api.stream(self.name, *arguments, **options):
                items.append(item)
        return items

    async def only_item(self, *arguments, **options):
        (item,) = await self.stream(*arguments, **options)
        return item

    async def serve(self, host, handler, **options):
        """Serve a handler, and return when the caller's node knows it."""
        service = await host.serve(self.name, handler, **options)
        await until(lambda: self.cluster["n3"].registry.instances(self.name))
        return service


async def it_waits_until_a_service_appears(caller, host):
    async def total(numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])

    for handler, options in (lambda: 3, {}), (total, {"items": [1, 2]}):
        waiting = [
            asyncio.ensure_future(send(**options, **limits))
            for send in (caller.call, caller.only_item)
            for limits in ({"wait": True}, {"wait": "1m", "timeout": None if blocks(caller.kind) else 0.5})
        ]
        await asyncio.sleep(0.6)
        assert not any(it.done() for it in waiting)
        async with await host.serve(caller.name, handler):
            assert await asyncio.gather(*waiting) == [3] * 4
        await until(lambda: not caller.cluster["n3"].registry.instances(caller.name))


async def it_waits_until_an_instance_is_healthy(caller, host):
    runs = []
    is_loaded = True

    async def check():
        return is_loaded

    await caller.serve(host, lambda: runs.append(is_loaded), checks=[fdn.Check(check, every="100ms")])
    await caller.call(wait=True)
    is_loaded = False
    await until(lambda: caller.cluster["n3"].registry.instances(caller.name)[0].health is fdn.Health.CRITICAL)
    policy = fdn.Policy(breaker_share=0.1)
    waiting = asyncio.gather(caller.call(wait=True, policy=policy), caller.stream(wait=True, policy=policy))
    await asyncio.sleep(0.4)
    is_loaded = True
    await waiting
    assert runs == [True] * 3


async def it_ends_a_wait_with_not_found(caller, host):
    async def within_a_deadline(send):
        with fdn.deadline(0.5):
            await send(wait="1m")

    sends = caller.call, caller.stream
    ends = [send(wait="300ms") for send in sends]
    if not blocks(caller.kind):  # at real speed, a busy machine may delay the last attempt beyond the limit
        ends += [end for send in sends for end in (send(wait=True, timeout=0.5), within_a_deadline(send))]
    for error in await asyncio.gather(*ends, return_exceptions=True):
        assert isinstance(error, fdn.NotFound), error
        assert str(error).startswith(f"waited {error.facts['waited_s']:.3g} s for {caller.name}: no node offers")


async def it_does_not_wait_after_a_handlers_not_found(caller, host):
    runs = []

    async def find(is_nested: bool):
        runs.append(is_nested)
        if is_nested:
            await host.call("absent")
        raise fdn.NotFound("no such row")

    await caller.serve(host, find)
    for send in caller.call, caller.stream:
        for is_nested in False, True:
            with pytest.raises(fdn.NotFound, match=r"^no (such row|node offers 'absent')"):
                await send(is_nested, wait=True, retry=2)
    assert runs == [False, True] * 2


async def it_retries_a_stream_only_before_its_first_item(caller, host):
    runs = []

    async def tokens(failures: int):
        runs.append(None)
        if len(runs) > failures:
            yield "a"
        raise fdn.Unreachable("the engine is lost")

    await caller.serve(host, tokens)
    for options, failures, items, count in [
        ({}, 1, [], 1),
        ({"wait": True}, 1, [], 1),
        ({"retry": 2}, 9, [], 3),
        ({"retry": fdn.Retry(5), "wait": True}, 2, ["a"], 3),
    ]:
        runs.clear()
        seen = []
        with pytest.raises(fdn.Unreachable, match="the engine is lost"):
            await caller.stream(failures, into=seen, **options)
        assert (seen, len(runs)) == (items, count)


async def it_limits_the_first_item_separately(caller, host):
    async def tokens(pauses: list[float]):
        for pause_s in pauses:
            await asyncio.sleep(pause_s)
            yield pause_s

    await caller.serve(host, tokens)
    for pauses, options, items in [
        ([0.3, 99], {"first_timeout": "1m", "timeout": 0.1}, [0.3]),
        ([99], {"first_timeout": 0.1, "timeout": 999}, []),
        ([99], {"first_timeout": 0.1, "timeout": 999, "retry": 3}, []),
    ]:
        seen = []
        with pytest.raises(fdn.DeadlineExceeded, match=r"in 0\.1 s") as late:
            await caller.stream(pauses, into=seen, **options)
        assert (seen, "concurrency" in str(late.value)) == (items, False)
        assert items or "timeout=" not in late.value.hint.replace("first_timeout=", "")


async def it_names_the_slot_that_a_stream_has_waited_for(caller, host):
    runs = []

    async def tokens():
        runs.append(None)
        yield "a"
        await asyncio.Event().wait()

    await caller.serve(host, tokens, concurrency=2)
    node = caller.cluster["n3"]
    async with node.stream(caller.name) as one, node.stream(caller.name) as other:
        assert [await anext(one), await anext(other)] == ["a", "a"]
        with pytest.raises(fdn.DeadlineExceeded, match=r"waited for a slot .*concurrency=2"):
            await caller.stream(timeout=0.2)
        if not blocks(caller.kind):  # a thread's deadline has the real clock
            with fdn.deadline(0.2), pytest.raises(fdn.DeadlineExceeded, match=r"waited for a slot .*concurrency=2"):
                await caller.stream()
    assert await anext(node.stream(caller.name)) == "a"
    assert len(runs) == 3


async def it_sends_the_payload_as_it_was_when_the_wait_began(caller, host):
    async def total(parts: list[bytes], numbers: AsyncIterator[int]):
        return parts[0][0]

    for size, handler, options in (1, lambda parts: parts[0][0], {}), (1 << 17, total, {"items": []}):
        buffer = bytearray(size)
        sends = caller.call, caller.only_item
        waiting = asyncio.gather(*(send([buffer], wait="1m", **options) for send in sends))
        await asyncio.sleep(0.6)
        buffer[0] = 1
        async with await host.serve(caller.name, handler):
            assert await waiting == [0, 0]
        await until(lambda: not caller.cluster["n3"].registry.instances(caller.name))


CASES = [it for name, it in list(globals().items()) if name.startswith("it_")]


@pytest.fixture(scope="module")
def stage():
    with running_cluster() as running, pytest.MonkeyPatch.context() as patch:
        for module in "fdn.calls.stream_calls", "fdn.values.late_streams":
            patch.setattr(f"{module}.REASON_WAIT_S", PATIENCE_S)  # for a busy machine
        yield running


def play(stage, kind, host_kind, case):
    cluster, run = stage

    async def opened_and_played():
        async with opened(kind, cluster, cluster["n3"]) as api, opened(host_kind, cluster, cluster["n1"]) as host:
            await case(Caller(kind, api, cluster), host)

    run(opened_and_played())


@pytest.mark.parametrize(
    ("kind", "host_kind"),
    [*itertools.product(("Node", "Client"), repeat=2), ("sync.Node", "Client"), ("sync.Client", "Node")],
)
@pytest.mark.parametrize("case", CASES)
def test_each_class_passes(stage, case, kind, host_kind):
    play(stage, kind, host_kind, case)


@pytest.mark.parametrize("kind", CLASSES)
def test_invalid_options_are_refused(stage, kind):
    async def case(caller, host):
        for send, options in [
            (caller.call, {"wait": -1}),
            (caller.call, {"wait": "soon"}),
            (caller.call, {"wait": True, "retry": 1, "items": [1]}),
            (caller.stream, {"wait": -1}),
            (caller.stream, {"first_timeout": 0}),
            (caller.stream, {"retry": 1, "items": [1]}),
        ]:
            with pytest.raises(fdn.BadRequest, match=r"wait=|retry=|first_timeout="):
                await send(**options)

    play(stage, kind, "Node", case)


@pytest.mark.parametrize("kind", CLASSES)
def test_a_handler_keeps_its_own_parameters_named_wait_and_retry(stage, kind):
    class Engine(Protocol):
        async def __call__(self, wait: int, retry: int) -> list[int]: ...

    async def case(caller, host):
        await caller.serve(host, lambda wait, retry: [wait, retry])
        assert await caller.call({"wait": 1, "retry": 2}) == [1, 2]
        assert await call(kind, lambda: caller.api.proxy(Engine, caller.name)(wait=1, retry=2)) == [1, 2]

    play(stage, kind, "Node", case)


@pytest.mark.parametrize("kind", ["Node", "Client"])
def test_a_call_with_retry_and_wait_outlives_its_only_instance(stage, kind):
    async def case(caller, host):
        async def hang():
            begun.append(None)
            await asyncio.Event().wait()

        begun = []
        await caller.serve(host, hang)
        waiting = asyncio.gather(caller.call(wait=True, retry=1), caller.only_item(wait=True, retry=1))
        await until(lambda: len(begun) == 2)
        await host.withdraw(caller.name)
        await asyncio.sleep(5)
        await caller.cluster["n2"].serve(caller.name, lambda: "next")
        assert await waiting == ["next", "next"]

    play(stage, kind, "Client", case)


def test_a_clients_waiting_calls_do_not_each_resend_their_payload(stage, monkeypatch):
    attempts = []
    monkeypatch.setattr(call_gateway, "require_healthy", lambda *it: (attempts.append(None), require_healthy(*it)))

    async def case(caller, host):
        async def slow():
            begun.append(None)
            await until(lambda: len(begun) == 19)

        begun = []
        waiting = [asyncio.ensure_future(send(wait="1m")) for send in (caller.call, caller.stream) * 10]
        await asyncio.sleep(4)
        assert len(attempts) < 100
        waiting.pop().cancel()
        await caller.serve(host, slow, concurrency=19)
        await asyncio.gather(*waiting)

    play(stage, "Client", "Node", case)


def test_a_nodes_waiting_calls_of_one_key_begin_in_order(stage):
    async def case(caller, host):
        def begin(number):
            send = caller.call if number % 2 else caller.stream
            return asyncio.ensure_future(send(number, wait=True, key="k"))

        begun = []
        waiting = [*map(begin, range(20))]
        await asyncio.sleep(1)
        waiting.pop(0).cancel()
        await caller.serve(host, lambda number: begun.append(number))
        await asyncio.gather(*waiting, begin(20))
        assert begun == [*range(1, 21)]
        assert not caller.api._caller.waiting_calls

    play(stage, "Node", "Node", case)


@pytest.mark.parametrize("kind", ["Node", "Client"])
def test_closing_a_stream_ends_its_wait(stage, kind):
    async def case(caller, host):
        stream = caller.api.stream(caller.name, wait="1h")
        reading = asyncio.ensure_future(anext(stream))
        await asyncio.sleep(1)
        await stream.aclose()
        with pytest.raises(fdn.Cancelled):
            await reading

    play(stage, kind, "Node", case)


@pytest.mark.parametrize("kind", CLASSES)
@pytest.mark.parametrize("ending", ["call", "stream", "time limit"])
def test_a_blocking_handler_sees_its_cancellation(stage, kind, ending):
    seen = []

    def work(context: fdn.Context):
        seen.append(context.is_cancelled)
        msgspec.msgpack.encode(context)
        for _ in range(100 * PATIENCE_S):
            if context.is_cancelled or threading.Event().wait(0.01):
                break
        seen.append(context.is_cancelled)

    def generate(context: fdn.Context):
        yield work(context)

    async def generate_on_thread(context: fdn.Context):
        yield await asyncio.to_thread(work, context)

    async def case(caller, host):
        handler = work if ending != "stream" else generate if kind.endswith("Client") else generate_on_thread
        options = {"handler_timeout": 0.2} if ending == "time limit" else {}
        await call(kind, lambda: host.serve(caller.name, handler, threads=2, **options))
        send = caller.stream if ending == "stream" else caller.call
        sending = asyncio.ensure_future(send(wait=True))
        await until(lambda: seen)
        if not options:
            sending.cancel()
        with pytest.raises(fdn.WorkerTimeout if options else asyncio.CancelledError):
            await sending
        await until(lambda: len(seen) == 2)
        assert seen[1]
        assert options or not seen[0]

    play(stage, "Node", kind, case)
