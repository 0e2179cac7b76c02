"""A component that is built at its first use behaves as if the node had built it at its start."""

import contextvars

from fdn.assembly.lazy import Lazy
from fdn.testing import Cluster, virtual


async def pop_all(closers):
    while closers:
        await closers.pop()()


def closing(closed, name):
    async def close(*component):
        closed.append(name)

    return close


@virtual
async def test_a_component_that_is_built_during_a_stop_is_closed_in_order():
    closers, closed = [], []
    lazy = Lazy(object, closers)
    closers.append(closing(closed, "plane"))
    lazy.add_closer(closing(closed, "third"))
    lazy.add_closer(closing(closed, "second"))
    lazy.add_closer(closing(closed, "first"))
    await closers.pop()()
    await closers.pop()()
    assert (lazy.built, closed) == (None, [])
    lazy.get()
    await pop_all(closers)
    assert closed == ["first", "second", "third", "plane"]


def test_a_component_does_not_inherit_the_context_of_its_first_user():
    user = contextvars.ContextVar("user", default="node")
    lazy = Lazy(user.get, [])
    user.set("handler")
    assert lazy.get() == "node"


@virtual
async def test_the_first_acknowledged_cast_builds_both_sides_and_no_third_node():
    async with Cluster(3) as cluster:
        handled = []
        cluster[1].serve("job", handled.append)
        await cluster.advance(1)
        assert [node._acked.built for node in cluster] == [None] * 3
        await cluster[0].cast("job", 1, delivery="at_least_once")
        assert await cluster[0].flush() == 0
        await cluster.advance(1)
        assert handled == [1]
        assert cluster[0]._acked.built.stats().sender.retransmitted == 0
        assert cluster[2]._acked.built is None
