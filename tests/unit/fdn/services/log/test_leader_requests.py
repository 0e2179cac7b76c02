import asyncio
import random

import pytest

from fdn.errors import DeadlineExceeded, NotLeader, to_wire
from fdn.services.log.leader_requests import LeaderRequests
from fdn.testing import virtual


def requests_to(leaders, sent, renew=None, **options):
    def send(node, message, size):
        sent.append(node + message.request)

    return LeaderRequests(
        asyncio.get_running_loop(),
        random.Random(1),
        leaders.get,
        send,
        lambda *_: None,
        DeadlineExceeded,
        renew,
        **options,
    )


@virtual
async def test_a_request_follows_the_leader_until_it_is_answered():
    leaders, sent, answers = {"s": "a"}, [], []
    requests = requests_to(leaders, sent)
    message = requests.request("s", "", None)
    requests.begin("s", message, 0, answers.append)
    await asyncio.sleep(1.5)
    leaders["s"] = "b"
    requests.on_leader("s")
    requests.on_answer("a", message.number, b"stale", None)
    requests.on_answer("b", message.number, b"", to_wire(NotLeader("not yet")))
    await asyncio.sleep(0.1)
    requests.on_answer("b", message.number, b"fresh", None)
    await asyncio.sleep(60)
    assert (sent, answers, len(requests)) == (list("aabb"), [b"fresh"], 0)


@virtual
async def test_requests_beyond_the_window_wait_in_order_and_keep_their_deadlines():
    sent = []
    requests = requests_to({"s": "a"}, sent, window_bytes=10)
    messages = [requests.request("s", name, None) for name in "123"]
    first, late, last = (
        asyncio.create_task(requests.ask("s", message, 10, timeout_s))
        for message, timeout_s in zip(messages, (9, 0.1, 9), strict=True)
    )
    with pytest.raises(DeadlineExceeded):
        await late
    assert sent == ["a1"]
    requests.on_answer("a", messages[0].number, b"one", None)
    assert (await first, sent) == (b"one", ["a1", "a3"])
    last.cancel()
    await asyncio.wait([last])
    assert not len(requests)
