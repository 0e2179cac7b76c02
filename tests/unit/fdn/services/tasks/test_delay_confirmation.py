"""No reply or acknowledgement leaves before the tasks that its handler has submitted with `delay` are stored.

Each handler's first submission reuses a stored id, so the cluster refuses it. Only a handler that waits can know that.
"""

import asyncio
import contextlib

import pytest

import fdn
from fdn.testing import Cluster, virtual


class Shop:
    def __init__(self) -> None:
        self.app = fdn.App("shop")
        self.mails: list[int] = []
        self.orders: list[int] = []

        @self.app.task
        async def mail(number: int) -> None:
            self.mails.append(number)

        self.mail = mail

    def order(self, number: int) -> int:
        self.orders.append(number)
        self.mail.apply_async((number,), task_id="taken" if len(self.orders) == 1 else None)
        return number

    def handler(self, form: str):
        def plain(number: int) -> int:
            return self.order(number)

        def with_context(number: int, context: fdn.Context) -> int:
            return self.order(number)

        async def awaited(number: int) -> int:
            return self.order(number)

        async def in_subtask(number: int) -> int:
            return await asyncio.create_task(awaited(number))

        def raising(number: int) -> int:
            raise KeyError(self.order(number))

        async def raising_later(number: int) -> int:
            await asyncio.sleep(0)
            return raising(number)

        return locals()[form]

    @contextlib.asynccontextmanager
    async def open(self):
        async with Cluster(1, app=self.app) as cluster:
            await cluster[0].submit(self.mail, 0, id="taken")
            yield cluster


@pytest.fixture
def shop() -> Shop:
    return Shop()


FORMS = ["plain", "with_context", "awaited", "in_subtask"]
HOSTS = ["node", "client"]


async def serve(host, name: str, handler) -> None:
    if (serving := host.serve(name, handler)) is not None:
        await serving


def host_of(cluster: Cluster, host: str):
    return cluster[0] if host == "node" else cluster.client()


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("form", [*FORMS, "raising", "raising_later"])
@virtual
async def test_a_reply_waits_for_the_commit(shop, form, host):
    async with shop.open() as cluster:
        await serve(host_of(cluster, host), "order", shop.handler(form))
        with pytest.raises(fdn.Conflict):
            await cluster[0].call("order", 1)
        cluster.slow_disk(0, 0.5)
        with pytest.raises(fdn.RemoteError) if "raising" in form else contextlib.nullcontext():
            assert await cluster.client().call("order", 2) == 2
        assert len(await cluster[0].tasks.list(shop.mail)) == 2


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("is_async", [False, True])
@virtual
async def test_a_waiting_reply_keeps_the_value_that_its_handler_has_returned(shop, host, is_async):
    def plain(number: int) -> list[int]:
        shop.order(number)
        return shop.orders

    async def awaited(number: int) -> list[int]:
        return plain(number)

    shop.orders.append(0)
    async with shop.open() as cluster:
        await serve(host_of(cluster, host), "order", awaited if is_async else plain)
        cluster.slow_disk(0, 0.5)
        assert await asyncio.gather(*(cluster[0].call("order", it) for it in (1, 2))) == [[0, 1], [0, 1, 2]]


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("expected", [[], [1]])
@virtual
async def test_a_streams_items_and_its_end_wait_for_the_commit(shop, host, expected):
    async def numbers(number: int):
        for it in expected:
            yield it
        shop.order(number)
        if not expected:
            yield 2

    async with shop.open() as cluster:
        await serve(host_of(cluster, host), "numbers", numbers)
        items = []
        with pytest.raises(fdn.Conflict):  # noqa: PT012
            async for item in cluster[0].stream("numbers", 1):
                items.append(item)  # noqa: PERF401
        assert items == expected


@pytest.mark.parametrize("form", FORMS)
@virtual
async def test_an_at_least_once_cast_runs_again_if_its_task_is_refused(shop, form):
    async with shop.open() as cluster:
        await serve(cluster[0], "order", shop.handler(form))
        await cluster[0].cast("order", 1, delivery="at_least_once")
        await cluster.advance(30)
    assert (shop.orders, shop.mails) == ([1, 1], [0, 1])


async def read_in_loop(shop, subscription):
    async for event in subscription:
        shop.order(event.payload)


async def read_with_mark(shop, subscription):
    while event := await subscription.next(60):
        shop.order(event.payload)
        event.mark_handled()


async def read_in_block(shop, subscription):
    while event := await subscription.next(60):
        with event:
            shop.order(event.payload)


async def read_in_other_task(shop, subscription):
    async def work(event):
        with contextlib.suppress(fdn.Conflict):
            async with event:
                shop.order(event.payload)

    while event := await subscription.acquire(60):
        await asyncio.create_task(work(event))


async def read_in_batches(shop, subscription):
    async for batch in subscription.batches(1):
        with batch:
            shop.order(batch[0].payload)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("delivery", ["at_least_once", "group", "durable"])
@pytest.mark.parametrize(
    "form", [*FORMS, read_in_loop, read_with_mark, read_in_block, read_in_other_task, read_in_batches]
)
@virtual
async def test_an_event_comes_again_before_its_successor_if_its_task_is_refused(shop, form, delivery, host):
    async with shop.open() as cluster, contextlib.AsyncExitStack() as stack:
        is_durable = delivery == "durable"
        if is_durable:
            await cluster[0].streams.create("orders", ["order"])
        handler = shop.handler(form) if isinstance(form, str) else None
        options = {"durable": "shop"} if is_durable else {"queue": "shop"} if delivery == "group" else {}
        subscription = await host_of(cluster, host).subscribe("order", handler, **options)
        if handler is None:
            stack.callback(asyncio.create_task(form(shop, subscription)).cancel)
        for number in (1, 2):
            options = {"durable": True} if is_durable else {"delivery": "at_least_once"}
            await cluster[0].publish("order", number, key="ann", **options)
        await cluster.advance(30)
    assert (shop.orders, shop.mails) == ([1, 1, 2], [0, 1, 2])


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("form", ["plain", "awaited", "loop"])
@virtual
async def test_the_handlers_of_at_most_once_messages_may_delay(shop, form, host):
    shop.orders.append(0)
    async with shop.open() as cluster:
        receiver = host_of(cluster, host)
        subscription = await receiver.subscribe("order", None if form == "loop" else shop.handler(form))
        await serve(receiver, "order", shop.handler("plain" if form == "loop" else form))
        for number in range(1, 21):
            await cluster.client().publish("order", number)
        for number in range(21, 41):
            await cluster[0].cast("order", number)
        if form == "loop":
            async for event in subscription:
                if shop.order(event.payload) and len(shop.orders) == 41:
                    break
            with pytest.raises(fdn.BadRequest, match="no handler"):
                shop.order(41)
        await cluster.advance(30)
    assert sorted(shop.mails) == list(range(41))


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("form", ["loop", "release", "queue", "acquire", "batch"])
@virtual
async def test_a_queues_item_comes_again_if_its_task_is_refused(shop, form, host):
    async def work(queue):
        if form == "queue":
            async with queue:
                shop.order(1)
        elif form == "acquire":
            async with await queue.acquire():
                shop.order(1)
        else:
            async with contextlib.aclosing(queue.batches(2) if form == "batch" else aiter(queue)) as items:
                async for item in items:
                    async with contextlib.nullcontext() if form == "release" else item:
                        shop.order(1)
                    if form == "release":
                        await item.release()
                    break

    async with shop.open() as cluster:
        queue = host_of(cluster, host).queue("orders")
        await queue.put(b"1")
        with pytest.raises(fdn.Conflict, match="taken"):
            await work(queue)
        await work(queue)
        with pytest.raises(fdn.BadRequest, match="no handler"):
            shop.order(2)
        await cluster.advance(30)
        assert (await queue.size(), shop.mails) == (0, [0, 1])


@pytest.mark.parametrize("singleton", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
@virtual
async def test_a_timers_run_fails_with_its_task(shop, singleton, is_async, caplog):
    def plain() -> None:
        shop.order(1)

    async def awaited() -> None:
        plain()

    shop.app.every(20, singleton=singleton)(awaited if is_async else plain)
    async with shop.open() as cluster:
        await cluster.advance(50)
    assert shop.mails[:2] == [0, 1]
    assert any("timer" in it.message and "Conflict" in f"{it.message}{it.exc_info}" for it in caplog.records)


@virtual
async def test_a_start_fails_with_the_task_of_its_lifespan(shop):
    living = fdn.App()

    @living.lifespan
    async def submit(node):
        shop.order(1)
        yield

    async with shop.open() as cluster:
        with pytest.raises(fdn.Conflict):
            await cluster.start("n2", living)


@pytest.mark.parametrize("host", HOSTS)
@virtual
async def test_a_delay_for_which_nothing_would_wait_raises_and_submits_nothing(shop, host):
    left = []

    async def later() -> None:
        await asyncio.sleep(1)
        shop.mail.delay(1)

    async def order() -> None:
        left.append(asyncio.create_task(later()))

    async with shop.open() as cluster:
        await serve(host_of(cluster, host), "order", order)
        await cluster[0].call("order")
        for work in (left[0], later()):
            with pytest.raises(fdn.BadRequest, match="no handler") as raised:
                await work
            assert "await node.submit(mail" in raised.value.hint
        await cluster.advance(5)
    assert shop.mails == [0]


@virtual
async def test_a_handler_that_catches_the_refusal_decides_its_outcome(shop):
    async def order() -> str:
        try:
            await shop.mail.apply_async((1,), task_id="taken").aget()
        except fdn.Conflict:
            return "known"
        return "new"

    async with shop.open() as cluster:
        await serve(cluster[0], "order", order)
        assert await cluster[0].call("order") == "known"


@pytest.mark.parametrize("timeout", [1, 600])
@virtual
async def test_a_caught_timeout_of_aget_does_not_excuse_a_lost_task(shop, timeout):
    waits = []

    @shop.app.service("order")
    async def order() -> None:
        began = asyncio.get_running_loop().time()
        with contextlib.suppress(fdn.DeadlineExceeded):
            await shop.mail.delay(1).aget(timeout)
        waits.append(asyncio.get_running_loop().time() - began)

    async with Cluster(1) as cluster:
        node = await cluster.start("shop", shop.app, stateless=True)
        await cluster.advance(2)
        cluster.cut(0, "shop")
        with pytest.raises(fdn.Error):
            await node.call("order", timeout=60)
        assert all(it < timeout + 0.1 for it in waits)


@pytest.mark.parametrize("form", ["plain", "awaited", "thread", "late", "event", "timer"])
@virtual
async def test_delay_uses_the_node_of_its_handler(shop, form):
    def plain() -> None:
        shop.mail.delay(1)

    async def awaited() -> None:
        plain()

    if form == "event":
        shop.app.subscribe("order")(shop.handler("awaited"))
        shop.orders.append(0)
    elif form == "timer":
        shop.app.every(2)(awaited)
    elif form != "late":
        shop.app.service("order", threads=int(form == "thread"))(awaited if form == "awaited" else plain)
    async with Cluster(1) as cluster:
        node = await cluster.start("shop", shop.app, stateless=True)
        await cluster.start("a", stateless=True)
        cluster.partition({"a"}, {0, "shop"})
        if form == "late":
            node.serve("order", awaited)
        if form != "timer":
            await (node.publish("order", 1) if form == "event" else node.call("order"))
        await cluster.advance(3)
        assert shop.mails == [1]
