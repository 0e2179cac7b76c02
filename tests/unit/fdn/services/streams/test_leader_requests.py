import asyncio

from fdn.errors import NotLeader, to_wire
from fdn.services.streams.leader_requests import LeaderRequests
from fdn.services.streams.messages import LeaderAnswer
from fdn.testing import virtual


@virtual
async def test_a_request_follows_the_leader_until_it_is_answered():
    leaders, sent, answers = {"s": "a"}, [], []
    requests = LeaderRequests(asyncio.get_running_loop(), leaders.get, lambda node, _: sent.append(node))
    number = requests.begin("s", "info", None, answers.append)
    await asyncio.sleep(1.5)
    leaders["s"] = "b"
    requests.on_leader("s")
    requests.on_answer("a", LeaderAnswer(number, b"stale"))
    requests.on_answer("b", LeaderAnswer(number, b"", to_wire(NotLeader("not yet"))))
    await asyncio.sleep(0.1)
    requests.on_answer("b", LeaderAnswer(number, b"fresh"))
    await asyncio.sleep(60)
    assert (sent, answers) == (list("aabb"), [b"fresh"])
