import queue

import pytest

import fdn.sync
from tests.unit.fdn.cli.stream_shop import stream_shop


def test_blocking_nodes_and_clients_consume_and_replay(capsys, tmp_path):
    seen = queue.SimpleQueue()

    def bill(event):
        if not event.redelivered:
            raise StopIteration
        seen.put(event.payload)

    with stream_shop(capsys, tmp_path) as (typed, node), fdn.sync.Client(node.endpoint, timeout=60) as client:
        for name, reader in {"node": node, "client": client}.items():
            assert [it.payload for it in reader.replay("orders.>", since="1h", speed=1000)] == [71, 72, 73]
            with reader.subscribe("orders.>", bill, durable=name, retries=1, backoff=0):
                assert {seen.get(timeout=60) for _ in range(3)} == {71, 72, 73}
            events = reader.subscribe("orders.>", durable=name, since="now")
            typed(f"stream consumer rm orders {name} --yes")
            with pytest.raises(fdn.NotFound, match="was removed"):
                list(events)
        left_open = [reader.subscribe("orders.>", durable="open") for reader in (node, client)]
    assert [list(each) for each in left_open] == [[], []]
