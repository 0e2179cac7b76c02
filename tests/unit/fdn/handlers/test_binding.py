"""A handler runs only with arguments that fit, and a refused message goes to an instance that it fits."""

import asyncio
import dataclasses
from decimal import Decimal
from typing import Any, Protocol  # noqa: F401  (`protocol_of` needs it)

import msgspec
import pytest
import typing_extensions

import fdn
from fdn.messages.binding import signature_of
from fdn.runtime.membership.version_gate import OLDEST_VERSION
from fdn.testing import Cluster, virtual
from fdn.values.type_notes import with_note

REFUSED = object()
LARGE = bytes(200_000)


class Order(msgspec.Struct):
    order: int
    count: int = 1


@dataclasses.dataclass
class Payment:
    cents: int


@dataclasses.dataclass
class Card(Payment):
    token: str


async def settled(cluster: Cluster) -> None:
    """Let the views converge, and the messages in flight arrive."""
    await cluster.settle()
    await asyncio.sleep(0.5)


def protocol_of(parameters: str) -> Any:
    names: dict[str, Any] = {**globals()}
    exec(f"class Service(Protocol):\n    async def __call__(self, {parameters}) -> Any: ...", names)  # noqa: S102
    return names["Service"]


def handler_of(parameters: str) -> Any:
    names: dict[str, Any] = {**globals()}
    exec(f"def handler({parameters}): return [*locals().values()]", names)  # noqa: S102
    return names["handler"]


# The proxy's parameters, its arguments, the handler's parameters, and what the handler gets.
PROXY_CASES = [
    ("names", [["ann", "bob"]], "names, force=False", [["ann", "bob"], False]),
    ("names, /", [["ann", "bob"]], "people, force=False", [["ann", "bob"], False]),
    ("names", [["ann", "bob"]], "force=False, names=()", [False, ["ann", "bob"]]),
    ("names", [["ann", "bob"]], "people, force=False", REFUSED),
    ("names", [["ann", "bob"]], "names, force", REFUSED),
    ("names", [["ann", "bob"]], "people", [["ann", "bob"]]),
    ("names", [["ann"]], "", REFUSED),
    ("dryrun=False", [True], "force=False", REFUSED),
    ("dryrun=False, /", [True], "force=False", [True]),
    ("limit", [None], "limit: int = None", [None]),
    ("limit, page", [None, 1], "limit: int = None, page=0", [None, 1]),
    ("payment: Card", [Card(1, "t")], "payment: Payment", REFUSED),
    ("where: dict", [{"page": 2}], "where: dict | None = None, page: int = 0", [{"page": 2}, 0]),
    ("price", [Decimal("1.10")], "price, tax=0", [Decimal("1.10"), 0]),
    ("data: bytes", [LARGE], "data: bytes, tag=0", [LARGE, 0]),
    ("data: bytes", [LARGE], "data", [LARGE]),
    ("limit: int | None = 100", [None], "limit: int | None = 100", [None]),
    ("limit: int | None = 100", [None], "limit: int | None = 100, page=0", [None, 0]),
    ("limit: int = 100", [], "limit: int = 5", [5]),
    ("limit: int = 100", [], "limit", REFUSED),
    ("limit: int | None = None", [], "limit", [None]),
    ("", [], "limit=1, page=2", [1, 2]),
    ("", [], "limit", REFUSED),
    ("", [], "_: None", [None]),
    ("names, force=False", [["ann"]], "names", [["ann"]]),
    ("price, tax=0", [Decimal("1.10")], "price", [Decimal("1.10")]),
    ("names, force=False", [["ann"], True], "names", REFUSED),
    ("names, force=False, /", [["ann"]], "names", [["ann"]]),
    ("names, force=False, /", [["ann"], True], "names", REFUSED),
    ("where=None, page=0", [], "where=1", [1]),
    ("where=None, page=0", [], "", []),
    ("a, b", [1, 2], "b, a", [2, 1]),
    ("a, b, c", [1, 2, 3], "a, b", REFUSED),
    ("a, b", [1, 2], "payload", [{"a": 1, "b": 2}]),
    ("a, b", [1, 2], "payload: dict[str, int]", [{"a": 1, "b": 2}]),
    ("a, b, /", [1, 2], "point: tuple[int, int]", [[1, 2]]),
    ("order: int, count: int", [7, 2], "order: Order", [{"order": 7, "count": 2}]),
    ("order: int, cuont: int", [7, 2], "request: Order", REFUSED),
    ("order: Order, force=False", [Order(7)], "order: Order", [{"order": 7, "count": 1}]),
    ("request: Order", [Order(7, 2)], "order: int, count: int = 1", [7, 2]),
    ("order: Order", [Order(7, 2)], "order: int, count: int", [7, 2]),
    ("request: Order, /", [Order(7, 2)], "order: int, count: int", [7, 2]),
    ("payment: Payment", [Card(1, "t")], "payment", REFUSED),
    ("payment: Payment, note=''", [Card(1, "t")], "payment, note=''", REFUSED),
]


@virtual
async def test_a_proxys_arguments_reach_their_parameters_or_are_refused():
    async with Cluster(2) as cluster, cluster.client() as client:
        for number, (declared, arguments, parameters, expected) in enumerate(PROXY_CASES):
            cluster[1].serve(f"node{number}", handler_of(parameters))
            await client.serve(f"client{number}", handler_of(parameters))
            await cluster.settle()
            for caller in (cluster[0], cluster[1], client):
                for name in (f"node{number}", f"client{number}"):
                    try:
                        got = await caller.proxy(protocol_of(declared), name)(*arguments)
                    except fdn.BadRequest:
                        got = REFUSED
                    assert got == expected, (declared, parameters, caller, name)


@virtual
async def test_an_explicit_none_arrives_and_an_omitted_payload_selects_the_default():
    got, seen = [], []

    class Watch(fdn.Interceptor):
        def on_send(self, outgoing, proceed):
            seen.append(outgoing.payload)
            return proceed(outgoing)

    def export(limit: int | None = 100) -> None:
        got.append(limit)

    app = fdn.App(interceptors=[Watch()])
    async with Cluster(1, app=app) as cluster, cluster.client() as client:
        cluster[0].serve("export", export)
        await cluster[0].subscribe("export", export)
        for sender in (cluster[0], client):
            for payload in ((None,), ()):
                await sender.call("export", *payload)
                await sender.call_all("export", *payload)
                assert [it async for it in sender.stream("export", *payload)] == [None]
                await sender.cast("export", *payload)
                await sender.publish("export", *payload)
                await sender.publish("export", *payload, delivery="at_least_once")
                await settled(cluster)
                assert got == [None if payload else 100] * 6
                got.clear()
            await sender.cast_many("export", [1, None])
            await settled(cluster)
            assert got == [1, None]
            got.clear()
        assert set(seen) == {None, 1}


@virtual
async def test_until_an_upgrade_is_confirmed_a_proxy_sends_the_bare_payload():
    async with Cluster(1) as cluster:
        cluster[0]._identity.confirmed = OLDEST_VERSION
        cluster[0].serve("raw", handler_of("body: msgspec.Raw"))
        cluster[0].serve("export", handler_of("limit=100"))
        assert await cluster[0].proxy(protocol_of("names"), "raw")(["ann"]) == [["ann"]]
        assert await cluster[0].call("export", None) == [100]


@pytest.mark.parametrize("payload", [{"table": "a", "dryrun": "secret"}, ["a", False, "secret"]])
def test_an_unknown_argument_is_refused_unless_the_handler_selects(payload):
    handler, body = handler_of("table: str, dry_run: bool = False"), msgspec.Raw(msgspec.msgpack.encode(payload))
    with pytest.raises(fdn.BadRequest, match=r"no parameter ('dryrun'|3); it takes table, dry_run") as refusal:
        signature_of("purge", handler).arguments(body)
    assert "secret" not in str(refusal.value)
    assert signature_of("purge", handler, selects=True).arguments(body) == ("a", False)


class Rollout:
    """Two builds of a service. The new one has gained a parameter."""

    def __init__(self, is_async: bool) -> None:
        self.runs: list[int] = []

        def old(number: int, tag: bytes = b"") -> int:
            self.runs.append(number)
            return number

        def new(number: int, tag: bytes = b"", force: bool = False) -> int:
            return old(number)

        async def old_async(number: int, tag: bytes = b"") -> int:
            return old(number)

        async def new_async(number: int, tag: bytes = b"", force: bool = False) -> int:
            return old(number)

        self.old, self.new = (old_async, new_async) if is_async else (old, new)

    async def serve(self, cluster: Cluster, hosts: str) -> None:
        """Serve two old instances and a new one."""
        for place, handler in enumerate((self.old, self.old, self.new)):
            if hosts == "nodes" or (hosts == "mixed" and place == 1):
                cluster[place].serve("purge", handler)
            else:
                await cluster.client(1 if hosts == "clients of one node" else place).serve("purge", handler)
        await settled(cluster)


HOSTS = pytest.mark.parametrize("hosts", ["nodes", "mixed", "clients of one node"])


@HOSTS
@pytest.mark.parametrize("is_async", [False, True])
@virtual
async def test_a_rollout_fails_no_call_and_loses_no_cast(hosts, is_async):
    rollout = Rollout(is_async)
    policy = fdn.Policy(breaker_share=0.1, breaker_calls_min=2)
    async with Cluster(3) as cluster, cluster.client() as client:
        await rollout.serve(cluster, hosts)
        sent = 0

        def payload(**more: Any) -> dict[str, Any]:
            nonlocal sent
            sent += 1
            return {"number": sent, "force": True, **more}

        for sender in (cluster[0], client):
            for number in range(6):
                for options in ({}, {"retry": 0}, {"retry": 2}, {"key": str(number)}):
                    assert await sender.call("purge", payload(), **options) == sent
                assert await cluster[0].call("purge", payload(), policy=policy) == sent
                assert [it async for it in sender.stream("purge", payload())] == [sent]
                await sender.cast("purge", payload(), key=str(number), headers={"tenant": "a"})
                await sender.cast("purge", payload(tag=LARGE))
                await cluster[0].cast("purge", payload(), delivery="effectively_once")
            await sender.cast_many("purge", [payload() for _ in range(50)])
            assert not await sender.flush()
        await settled(cluster)
        assert not await cluster[0].flush()
        assert sorted(rollout.runs) == list(range(1, sent + 1))


@HOSTS
@pytest.mark.parametrize("is_async", [False, True])
@virtual
async def test_arguments_that_fit_no_instance_fail_at_their_sender(hosts, is_async):
    rollout, wrong = Rollout(is_async), {"number": 1, "froce": True}
    async with Cluster(3) as cluster, cluster.client() as client, cluster.client() as innocent:
        await rollout.serve(cluster, hosts)
        for sender in (cluster[0], client):
            with pytest.raises(fdn.BadRequest, match="froce"):
                await sender.call("purge", wrong, retry=3)
            with pytest.raises(fdn.BadRequest, match="froce"):
                await anext(sender.stream("purge", wrong))
        with pytest.raises(fdn.BadRequest, match="froce"):
            await cluster[0].call("purge", wrong, policy=fdn.Policy(retries=2))
        await cluster[0].cast("purge", wrong)
        if hosts != "nodes":  # a flush does not wait for a serving client
            await settled(cluster)
        assert await cluster[0].flush() == 1
        await innocent.cast("purge", {"number": 2})
        await client.cast("purge", wrong)
        if hosts != "nodes":
            await settled(cluster)
        with pytest.raises(fdn.BadRequest, match="froce"):
            await client.flush()
        await innocent.flush()
        assert await cluster[0].flush() == 0
        assert rollout.runs == [2]


@virtual
async def test_a_refused_message_stays_within_its_node_and_its_match():
    rollout, new = Rollout(False), {"number": 1, "force": True}
    async with Cluster(3) as cluster:
        cluster[1].serve("purge", rollout.old, version="1")
        cluster[2].serve("purge", rollout.new, version="2")
        await settled(cluster)
        for target, options in (("purge", {"match": "version=1"}), (f"purge@{cluster[1].name}", {})):
            with pytest.raises(fdn.BadRequest):
                await cluster[0].call(target, new, **options)
            await cluster[0].cast(target, new, **options)
            assert await cluster[0].flush() == 1
        assert rollout.runs == []


@virtual
async def test_the_refused_casts_of_a_key_keep_their_order_and_the_log_names_their_move(caplog):
    rollout = Rollout(True)
    async with Cluster(3) as cluster:
        await rollout.serve(cluster, "nodes")
        for number in range(400):
            await cluster[0].cast("purge", {"number": number, "force": True}, key=str(number % 8))
        assert await cluster[0].flush() == 0
        await settled(cluster)
        for key in range(8):
            assert [it for it in rollout.runs if it % 8 == key] == list(range(key, 400, 8))
        assert "have left the instance of their key" in caplog.text


@virtual
async def test_a_slow_instance_slows_the_sender_of_casts_that_the_others_refuse():
    rollout, waiting = Rollout(False), []

    async def slow(number: int, tag: bytes, force: bool) -> None:
        await asyncio.sleep(0.01)
        rollout.runs.append(number)
        waiting.append(cluster[0]._caller.returned.waiting_bytes.total())

    async with Cluster(3) as cluster:
        cluster[1].serve("purge", rollout.old)
        cluster[2].serve("purge", slow, concurrency=1)
        await settled(cluster)
        for number in range(1500):
            await cluster[0].cast("purge", {"number": number, "tag": bytes(50_000), "force": True})
        await asyncio.sleep(20)
        assert sorted(rollout.runs) == list(range(1500))
        assert max(waiting) < 32 << 20


@pytest.mark.parametrize("is_nested", [False, True])
@virtual
async def test_a_bad_request_from_a_handler_reaches_no_further_instance(is_nested):
    runs = []

    async def handler(number: int) -> None:
        runs.append(number)
        if not is_nested:
            raise fdn.BadRequest("no")
        await cluster[0].call("work", "text")

    async with Cluster(2) as cluster, cluster.client() as client:
        cluster[0].serve("work", handler)
        for _ in range(2):
            await cluster.client(1).serve("work", handler)
        await settled(cluster)
        for number in range(8):
            sender = (cluster[0], client)[number // 4]
            with pytest.raises(fdn.BadRequest):
                await sender.call("work", number)
            await sender.cast("work", number + 8)
            await sender.call_all("work", "text")
        await settled(cluster)
        assert sorted(runs) == list(range(16))


@virtual
async def test_an_annotation_decides_what_a_nodes_subscriber_gets():
    got: dict[str, Any] = {}

    def bare(event: fdn.Event) -> None:
        got["bare"] = event.subject, event.payload, dict(event.headers)

    async def typed(event: fdn.Event[Order] | fdn.Gap, context: fdn.Context) -> None:
        got["typed"] = event.payload, context.target

    def of_client(event: fdn.ClientEvent[Order], context: fdn.ClientContext) -> None:
        got["of_client"] = type(event), event.payload, type(context), context.target

    async def stored(event: fdn.DurableEvent[Order]) -> None:
        got["stored"] = event.payload, event.sequence

    async def retried(event: fdn.Event[dict[str, int]]) -> None:
        got.setdefault("retried", []).append((event.attempt, event.payload.pop("order")))
        assert event.attempt == 2

    async with Cluster(1) as cluster:
        node = cluster[0]
        await node.streams.create("orders", ["orders.>"])
        await node.subscribe("orders.new", bare)
        await node.subscribe("orders.new", typed, concurrency=2, ordered_by="order")
        await node.subscribe("orders.new", of_client)
        await node.subscribe("orders.new", stored, durable="billing")
        await node.subscribe("orders.new", retried, retries=1)
        await node.publish("orders.new", {"order": 7, "other": 1}, headers={"tenant": "a"})
        await asyncio.sleep(2)
        assert got == {
            "bare": ("orders.new", {"order": 7, "other": 1}, {"tenant": "a"}),
            "typed": (Order(7), "orders.new"),
            "of_client": (fdn.ClientEvent, Order(7), fdn.ClientContext, "orders.new"),
            "stored": (Order(7), 1),
            "retried": [(1, 7), (2, 7)],
        }
        with pytest.raises(fdn.ConfigError, match="an event and further arguments"):
            await node.subscribe("orders.new", handler_of("event: fdn.Event, count"))


@pytest.mark.parametrize(
    "note", [(25,), (25, None, 9), (25, None, 2, "a"), (25, 99, 1, "z"), (25, None, 4), (25, None, 3, 1)]
)
@pytest.mark.parametrize("body", [b"", b"\xc0", b"\x81", b"\x81\x90\x01", b"\x91\x01", b"\xc1"])
def test_a_malformed_note_on_arguments_binds_or_is_refused(note, body):
    for parameters in ("", "a", "a: Order", "a, b=1", "a, b"):
        signature = signature_of("f", handler_of(parameters))
        try:
            arguments = signature.arguments(msgspec.Raw(with_note(body, note)))
        except fdn.BadRequest:
            continue
        assert len(arguments) == len(signature.names)


@virtual
async def test_a_cast_fails_at_its_sender_if_its_refuser_may_not_cast():
    rollout = Rollout(False)
    async with Cluster(3) as cluster:
        await rollout.serve(cluster, "mixed")
        for node in cluster.nodes:
            node._caller.returned.may_cast = lambda peer, target: False
        await cluster[0].cast_many("purge", [{"number": 1, "force": True}] * 3)
        await settled(cluster)
        assert (await cluster[0].flush(), rollout.runs) == (2, [1])


class Page[T = Order](msgspec.Struct):
    items: list[T]


class Book(msgspec.Struct):
    page: Page


class Scores(typing_extensions.TypedDict, extra_items=int):
    name: str


class NamedScores(Scores):
    title: str


type Rows[T = Order] = list[T]


@virtual
async def test_a_bare_generic_has_the_defaults_of_its_parameters():
    def first(page: Page, rows: Rows) -> Page:
        return Page([Order(page.items[0].order + rows[0].order)])

    async with Cluster(1) as cluster:
        cluster[0].serve("first", first)
        assert await cluster[0].call("first", [Page([Order(1)]), [Order(2)]], returns=Page) == Page([Order(3)])


@pytest.mark.parametrize(
    ("kind", "why"), [(Book, "type arguments of Page"), (Scores, "extra_items"), (list[NamedScores], "extra_items")]
)
def test_a_record_that_would_arrive_changed_is_refused_at_its_declaration(kind, why):
    def handler(value: kind) -> None: ...

    with pytest.raises(fdn.ConfigError, match=why):
        signature_of("handler", handler)
