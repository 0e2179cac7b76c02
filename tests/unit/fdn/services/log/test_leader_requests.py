import asyncio
import random

import msgspec
import pytest

from fdn.errors import DeadlineExceeded, NotLeader, to_wire
from fdn.services.log.leader_requests import LeaderRequests
from fdn.services.log.long_polls import RENEW_S, LeaderLongPolls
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
async def test_a_request_follows_the_leader_until_it_gets_a_reply():
    leaders, sent, answers = {"s": "a"}, [], []
    requests = requests_to(leaders, sent)
    message = requests.build_request("s", "", None)
    requests.begin("s", message, 0, answers.append)
    await asyncio.sleep(1.5)
    leaders["s"] = "b"
    requests.on_leader("s")
    requests.on_reply("a", message.number, b"stale", None)
    requests.on_reply("b", message.number, b"", to_wire(NotLeader("not yet")))
    await asyncio.sleep(0.1)
    requests.on_reply("b", message.number, b"fresh", None)
    await asyncio.sleep(60)
    assert (sent, answers, len(requests)) == (list("aabb"), [b"fresh"], 0)


@virtual
async def test_requests_beyond_the_window_wait_in_order_and_keep_their_deadlines():
    sent = []
    requests = requests_to({"s": "a"}, sent, window_bytes=10)
    messages = [requests.build_request("s", name, None) for name in "123"]
    first, late, last = (
        asyncio.create_task(requests.send_request("s", message, 10, timeout_s))
        for message, timeout_s in zip(messages, (9, 0.1, 9), strict=True)
    )
    with pytest.raises(DeadlineExceeded):
        await late
    assert sent == ["a1"]
    requests.on_reply("a", messages[0].number, b"one", None)
    assert (await first, sent) == (b"one", ["a1", "a3"])
    last.cancel()
    await asyncio.wait([last])
    assert not len(requests)


class Leader:
    """Holds each standing request, and answers renewals. Without `renews`, it refuses them."""

    def __init__(self, *, renews=True):
        self.sent, self.renewals, self.work, self.renews = [], 0, {}, renews
        self.standing = LeaderLongPolls(asyncio.get_running_loop())
        self.requests = requests_to({"s": "a"}, self.sent, self.on_renewal)

    def ask(self, answers):
        message = self.requests.build_request("s", "", Pull())
        self.requests.begin("s", message, 0, answers.append, 30.0)
        self.work[message.number] = asyncio.Future()
        self.standing.add("w", message.number, self.work[message.number])
        return message.number

    def on_renewal(self, node, renewal):
        self.renewals += 1
        missing = self.standing.renew("w", msgspec.msgpack.decode(renewal.body))
        refusal = None if self.renews else to_wire(NotLeader("no such stream"))
        self.requests.on_reply(node, renewal.number, msgspec.msgpack.encode(missing), refusal)


class Pull(msgspec.Struct):
    stands: bool = True


@virtual
async def test_one_renewal_keeps_all_long_polls_open():
    leader, answers = Leader(), []
    numbers = [leader.ask(answers) for _ in range(100)]
    await asyncio.sleep(1)
    leader.sent.clear()
    await asyncio.sleep(100 * RENEW_S)
    assert (leader.sent, leader.renewals, answers) == ([], 101, [])
    assert not any(it.done() for it in leader.work.values())

    leader.work[numbers[0]].set_result(None)  # its answer is lost
    await asyncio.sleep(RENEW_S)
    assert leader.sent == ["a"]


@virtual
async def test_a_long_poll_keeps_its_deadline_while_its_renewals_are_refused():
    leader, answers = Leader(renews=False), []
    leader.ask(answers)
    await asyncio.sleep(31)
    assert [type(it) for it in answers] == [DeadlineExceeded]


@virtual
async def test_a_leader_drops_the_long_polls_of_a_silent_member():
    leader = Leader()
    work = leader.work[leader.ask([])]
    leader.requests.close(lambda: DeadlineExceeded("closed"))
    await asyncio.sleep(3 * RENEW_S)
    assert work.cancelled()


@pytest.mark.parametrize(("is_starved", "sends"), [(False, 4), (True, 1)])
@virtual
async def test_a_starved_machine_gets_no_early_repetitions(is_starved, sends):
    sent = []
    requests = requests_to({"s": "a"}, sent)
    requests.is_starved = lambda: is_starved
    requests.begin("s", requests.build_request("s", "", None), 0, print)
    await asyncio.sleep(10)
    assert len(sent) == sends
    await asyncio.sleep(10)
    assert len(sent) == sends + 1
