"""An escaped error counts against its handler on a thread, in a worker process and in a blocking client."""

import contextlib

import pytest

import fdn
import fdn.sync
from fdn.metrics.error_share import HANDLER_FAULTS

app = fdn.App()


def fail(way: str, node: fdn.sync.Node):
    if way == "refusal":
        raise fdn.Denied("refused")
    return node.call(way, "one")


@app.service("stock")
def stock(count: int) -> None: ...


@app.service("users", processes=1)
def users(name: str) -> None:
    raise fdn.Conflict("the callee's own answer")


app.service("thread", threads=1)(fail)
app.service("process", processes=1)(fail)


@app.actor("cart", isolated=True)
class Cart:
    def add(self, way: str, node: fdn.sync.Node):
        return fail(way, node)


@pytest.mark.long
def test_only_the_errors_of_a_handlers_own_calls_are_its_faults():
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(fdn.sync.Node(app, name="n1"))
        other = stack.enter_context(fdn.sync.Node(name="n2", join=[node.endpoint]))
        server = stack.enter_context(fdn.sync.Client(node.endpoint))
        caller = stack.enter_context(fdn.sync.Client(other.endpoint, direct=True, timeout=60))
        server.serve("client", lambda way: fail(way, server))
        for way, error in {
            "refusal": fdn.Denied,
            "users": fdn.Conflict,
            "stock": fdn.BadRequest,
            "stokc": fdn.NotFound,
        }.items():
            with pytest.raises(error):
                caller.actor(Cart, "7").add(way)
            for service in ("thread", "process", "client"):
                with pytest.raises(error):
                    caller.call(service, way)
        found = node.metrics.query(HANDLER_FAULTS, where={"direction": "in"}, timeout=60).series
    assert {(it.labels["service"], it.labels["error"]): it.value for it in found} == {
        (service, error): 1
        for service in ("thread", "process", "client", "cart")
        for error in ("BadRequest", "NotFound")
    }
