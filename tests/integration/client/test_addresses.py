"""The blocking classes address a serving client, and learn which instance has served them."""

import pytest

import fdn
import fdn.sync


def serve_id(worker):
    def ids():
        yield worker.id

    worker.serve("id", lambda: worker.id)
    worker.serve("ids", ids)


@pytest.mark.timeout(120)
def test_a_blocking_node_and_a_blocking_client_name_and_address_instances():
    with (
        fdn.sync.Node(name="hub", bind="tcp://127.0.0.1:0") as node,
        fdn.sync.Client(node.endpoint, name="one", timeout=60) as one,
        fdn.sync.Client(node.endpoint, name="two", timeout=60) as two,
    ):
        serve_id(one)
        serve_id(two)
        for caller in (node, one):
            replies = [caller.call("id", returns=fdn.Reply[str], timeout=60) for _ in range(2)]
            assert sorted(it.value for it in replies) == sorted([one.id, two.id])
            assert all(it.instance == it.value for it in replies)
            with caller.stream("ids@two", timeout=60) as stream:
                assert next(stream) == stream.instance == two.id
