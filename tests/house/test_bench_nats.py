"""`bench nats` computes each ratio within one turn, and gives NATS the whole work of each load."""

import asyncio
import types
from typing import Any

import pytest

from tools.benches.peers import messaging, messaging_worker
from tools.benches.peers.messaging_worker import COUNTS_BYTES, LOADS

TURNS = {"local": [200, 400, 600], "local before": [100, 100, 200], "nats-py": [100, 400, 200], "nats-core": [50] * 3}
LOAD = {"per_s": TURNS, "processor_us": TURNS}


def test_the_better_nats_client_has_the_higher_rate_or_the_lower_cost() -> None:
    assert messaging.to_nats(LOAD, "per_s", "local") == [2, 1, 3]
    assert messaging.to_nats(LOAD, "processor_us", "local") == [4, 8, 12]


@pytest.mark.parametrize("name", LOADS)
def test_a_message_of_each_load_reaches_its_nats_handler(name: str) -> None:
    load, counts, replies = LOADS[name], memoryview(bytearray(COUNTS_BYTES)).cast("q"), []

    async def publish(subject: str, data: bytes, headers: Any = None) -> None:
        message = types.SimpleNamespace(data=data, reply="inbox")
        if subject == "inbox":
            replies.append(message)
        else:
            assert subject.partition(".")[0] == name
            await messaging_worker._nats_handler(load, client, counts, 0)(message)

    async def request(subject: str, data: bytes, **options: Any) -> Any:
        await publish(subject, data)
        return replies.pop()

    async def send() -> Any:
        return await load.send(messaging_worker._nats_sender(client), load.payload, 7)

    client = types.SimpleNamespace(publish=publish, request=request)
    assert (asyncio.run(send()), sum(counts)) == ((load.payload, 0) if load.is_call else (None, 1))
