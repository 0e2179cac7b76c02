"""`retryable` is true only for a call that surely did not run."""

import asyncio

import pytest

import fdn
from fdn.errors import from_wire, to_wire
from fdn.testing import Cluster, until, virtual


class TryLater(fdn.Error):
    wire_code = "try_later"
    retryable = True


def failing(error, runs):
    app = fdn.App()

    @app.service("inner")
    def inner():
        raise error()

    @app.service("outer")
    async def outer(node: fdn.Node):
        runs.append(1)
        await node.call("inner", retry=0)

    @app.service("stream")
    async def stream():
        yield 1
        raise error()

    return app


async def failure(work):
    with pytest.raises(fdn.Error) as caught:
        await work
    assert to_wire(caught.value)["retryable"] is from_wire(to_wire(caught.value)).retryable is caught.value.retryable
    return caught.value


@pytest.mark.parametrize(
    ("error", "is_refusal"),
    [
        (lambda: fdn.Overloaded("busy"), True),
        (lambda: TryLater("busy"), True),
        (lambda: fdn.Unreachable("stopping", not_begun=True), True),
        (lambda: fdn.Unreachable("the database"), False),
        (lambda: fdn.NoQuorum("one of three"), False),
    ],
)
@virtual
async def test_only_the_own_refusal_of_a_handler_is_retryable(error, is_refusal):
    runs = []
    async with Cluster(2, app=failing(error, runs)) as cluster:
        node = cluster[0]
        assert (await failure(node.call("inner"))).retryable is is_refusal
        nested = await failure(node.call("outer"))
        assert (nested.retryable, nested.transient, len(runs)) == (False, True, 1)
        await failure(node.call("outer", retry=2))
        assert len(runs) == 4
        items = node.stream("stream")
        await anext(items)
        assert not (await failure(anext(items))).retryable


@pytest.mark.parametrize(
    "ask",
    [
        lambda node: node.call("slow@n2", timeout=60),
        lambda node: node.call("slow@n2", timeout=60, retry=2),
        lambda node: node.call("slow@n2", timeout=60, retry=2, policy=fdn.Policy(retries=1)),
        lambda node: anext(node.stream("slow@n2", timeout=60)),
    ],
)
@virtual
async def test_a_call_whose_node_died_is_not_retryable_regardless_of_later_attempts(ask):
    app, begun = fdn.App(), []

    @app.service("slow")
    async def slow():
        begun.append(1)
        await asyncio.sleep(100)

    async with Cluster(2, app=app) as cluster:
        asked = asyncio.create_task(failure(ask(cluster[0])))
        await until(lambda: begun)
        cluster.kill("n2")
        lost = await asked
        assert (type(lost), lost.retryable) == (fdn.Unreachable, False)
        assert (await failure(ask(cluster[0]))).retryable


def test_a_client_repeats_a_nested_failure_only_on_request():
    runs = []
    app = failing(lambda: fdn.Unreachable("stopping", not_begun=True), runs)
    with fdn.sync.Node(app) as node, fdn.sync.Client(node.endpoint, timeout=30) as client:
        client.serve("served", lambda: client.call("inner"))
        for target, retry, total in (("served", None, 0), ("outer", None, 1), ("outer", 1, 3)):
            with pytest.raises(fdn.Unreachable) as caught:
                client.call(target, retry=retry)
            assert (caught.value.retryable, len(runs)) == (False, total)
