"""When queued messages leave: passes, back-pressure, deadlines and closing."""

import asyncio
import random

from fdn.transports.limits import Limits
from fdn.transports.wire.batch import decode_batch
from fdn.transports.wire.envelope import Kind
from tests.unit.transports.harness import cast, reply
from tests.unit.transports.test_outbox import Wire, on_loop, turn


@on_loop
async def test_a_steady_stream_stays_coalesced_and_an_idle_pass_ends_it():
    wire = Wire()
    wire.open()
    for first in (0, 10, 20):
        for number in range(first, first + 3):
            wire.send(cast(number))
        await turn()
    await turn(2)
    assert wire.ids == [[0], [1, 2], [10, 11, 12], [20, 21, 22]]
    wire.send(cast(30))
    assert wire.ids[-1] == [30]  # idle again: at once


@on_loop
async def test_one_message_for_each_that_comes_in_leaves_at_once_and_needs_no_pass():
    loop = asyncio.get_running_loop()
    wire = Wire()
    wire._now = lambda: 7.0  # all of it in one moment
    wire.open()
    passes = []
    loop.call_soon = lambda callback, *args, **keywords: passes.append(callback)  # type: ignore[method-assign, assignment]
    try:
        for wire.turns in range(1, 4):
            if wire.turns == 2:
                wire.send_exempt(reply(2))
            else:
                wire.send(cast(wire.turns), 70.0)
        assert wire.ids == [[1], [2], [3]]
        assert not passes
        wire.send(cast(4), 70.0)
        wire.send(cast(5), 70.0)
        assert len(passes) == 1  # those that follow leave together, at its end
        assert wire.ids == [[1], [2], [3]]
    finally:
        del loop.call_soon
    passes.pop()()
    assert wire.ids == [[1], [2], [3], [4, 5]]
    await turn(2)
    wire._now = lambda: 8.0
    wire.send(cast(6), 70.0)  # nothing came in, but it was long ago
    wire.send(cast(7), 70.0)
    assert wire.ids[-1] == [6]
    await turn()
    assert wire.ids[-1] == [7]


@on_loop
async def test_shortly_after_a_pass_with_several_messages_the_first_one_is_batched_too():
    wire = Wire()
    wire.open()

    async def send_pass(now, *numbers):
        wire._now = lambda: now
        wire.turns += 1
        for number in numbers:
            wire.send_exempt(reply(number))
        await turn(3)

    await send_pass(7.0, 1, 2)  # one follower, such as a probe, does not make the connection busy
    await send_pass(7.001, 3, 4, 5)
    await send_pass(7.015, 6, 7)
    await send_pass(7.03, 8, 9)
    await send_pass(7.1, 10, 11)
    assert wire.ids == [[1], [2], [3], [4, 5], [6, 7], [8, 9], [10], [11]]


@on_loop
async def test_an_idle_waiter_is_notified_though_messages_leave_by_themselves():
    wire = Wire()
    wire.open()
    told: list[int] = []
    for wire.turns in range(1, 4):
        wire.when_idle(lambda: told.append(wire.turns))
        wire.send_exempt(reply(wire.turns))
        await turn(2)
    assert told == [1, 2, 3]


@on_loop
async def test_replies_of_a_busy_pass_leave_in_batches_sized_by_the_previous_pass():
    wire = Wire()
    wire.open()
    for number in range(400):
        wire.send_exempt(reply(number))
    assert [len(ids) for ids in wire.ids] == [1, *[32] * 12]  # whoever asked need not wait for the end of the pass
    await turn()
    assert len(wire.ids.pop()) == 15
    for passed in range(2):
        wire.frames.clear()
        for number in range(400):
            wire.send_exempt(reply(number))
        assert [len(ids) for ids in wire.ids] == [100] * 4  # a quarter each
        await turn()
        assert len(wire.ids) == 4, passed
    await turn(2)
    wire.frames.clear()
    wire.send_exempt(reply(1))
    assert wire.ids == [[1]]


@on_loop
async def test_whatever_the_rate_nothing_waits_longer_than_its_pass_and_order_is_kept():
    wire = Wire()
    wire.open(10**6)
    chance = random.Random(5)
    sent: list[int] = []
    answered: list[int] = []
    for passed in range(300):
        burst = chance.choice((0, 0, 1, 1, 2, 5, 40, 700))
        for number in range(burst):
            if chance.random() < 0.5:
                sent.append(1000 * passed + number)
                wire.send(cast(sent[-1]))
            else:
                answered.append(1000 * passed + number)
                wire.send_exempt(reply(answered[-1]))
        await turn()
        left = [envelope for frame in wire.frames for envelope in decode_batch(frame)[0]]
        assert [envelope.id for envelope in left if envelope.kind == Kind.CAST] == sent
        assert [envelope.id for envelope in left if envelope.kind == Kind.REPLY] == answered
        wire.frames.clear()
        sent.clear()
        answered.clear()


@on_loop
async def test_nothing_is_written_before_the_network_takes_frames():
    wire = Wire()
    wire.send(cast(1))
    wire.send_exempt(reply(2))
    await turn(3)
    assert wire.frames == []
    wire.open()
    assert wire.ids == [[2], [1]]


@on_loop
async def test_an_idle_resume_leaves_the_next_send_immediate():
    wire = Wire()
    wire.open()
    wire.send(cast(1))
    assert wire.ids == [[1]]


@on_loop
async def test_a_network_that_is_full_is_left_alone_until_it_resumes():
    wire = Wire(Limits(batch_messages_max=2))
    wire.open(room=2)
    for number in range(7):
        wire.send(cast(number))
    await turn(3)
    assert wire.ids == [[0], [1, 2]]
    assert wire.counters().hwm_hits == 1
    assert wire.counters().queued_messages == 4
    wire.open()
    assert wire.ids == [[0], [1, 2], [3, 4], [5, 6]]
    assert wire.counters().queued_messages == wire.counters().queued_bytes == 0


@on_loop
async def test_full_counts_messages_or_bytes_and_ends_at_half():
    limits = Limits(outbox_messages_max=8, batch_messages_max=2, outbox_bytes_max=10_000)
    wire = Wire(limits)
    for number in range(7):
        wire.send(cast(number))
        assert not wire.full
    wire.send(cast(7))
    assert wire.full
    waiters = [asyncio.create_task(wire.wait_capacity()) for _ in range(3)]
    await turn()
    wire.open(room=1)
    assert wire.full  # 6 of 8 wait
    await turn()
    wire.open(room=1)
    assert not wire.full
    await asyncio.gather(*waiters)
    wire.send(cast(8, bytes(20_000)))
    assert wire.full
    wire.open()
    assert not wire.full


@on_loop
async def test_a_body_larger_than_the_queue_still_passes():
    wire = Wire(Limits(outbox_bytes_max=1000))
    wire.open()
    wire.send(cast(1, bytes(100_000)))
    await wire.wait_capacity()
    assert wire.ids == [[1]]


@on_loop
async def test_a_waiter_that_is_cancelled_leaves_the_others_alone():
    wire = Wire(Limits(outbox_messages_max=1))
    wire.send(cast(1))
    one, other = asyncio.create_task(wire.wait_capacity()), asyncio.create_task(wire.wait_capacity())
    await turn()
    one.cancel()
    await turn()
    wire.open()
    await other
    assert one.cancelled()


@on_loop
async def test_a_sender_that_has_waited_finds_the_capacity_still_free():
    wire = Wire(Limits(outbox_messages_max=2, batch_messages_max=1), room=0)
    for number in range(2):
        wire.send(cast(number))
    seen: list[bool] = []

    async def sender() -> None:
        await wire.wait_capacity()
        seen.append(wire.full)
        wire.send(cast(9))

    senders = [asyncio.create_task(sender()) for _ in range(5)]
    await turn()
    while not all(task.done() for task in senders):
        wire.open(room=1)
        await turn(3)
    assert seen == [False] * 5


@on_loop
async def test_exempt_batches_are_bounded_too():
    wire = Wire(Limits(batch_messages_max=3, batch_bytes_max=10_000))
    for number in range(7):
        wire.send_exempt(reply(number))
    wire.send_exempt(cast(7, bytes(50_000)))
    wire.send_exempt(reply(8))
    wire.open()
    assert wire.ids == [[0, 1, 2], [3, 4, 5], [6], [7], [8]]


@on_loop
async def test_metas_heavier_than_a_frame_are_sent_one_by_one():
    wire = Wire(Limits(frame_bytes_max=300_000))
    for number in range(4):
        envelope = cast(number)
        envelope.meta = {11: "x" * (100_000 if number != 2 else 400_000)}
        wire.send(envelope)
    wire.open()
    assert wire.ids == [[0], [1], [3]]
    assert wire.counters().unsendable == 1


@on_loop
async def test_deadlines_are_what_is_left_when_the_batch_is_encoded():
    wire = Wire()
    wire._now = lambda: 10.0
    for number, deadline_at in enumerate((12.5, 10.0001, 10.0, 0.0)):
        wire.send(cast(number), deadline_at)
    wire._now = lambda: 10.00005
    wire.open()
    envelopes, _ = decode_batch(wire.frames[0])
    assert [(envelope.id, envelope.deadline_ms) for envelope in envelopes] == [(0, 2499), (1, 1), (3, 0)]


@on_loop
async def test_closing_with_linger_waits_for_what_may_still_leave():
    wire = Wire()
    wire.send(cast(1))
    wire.close(linger_s=1000)
    assert not wire.shut
    wire.open()
    assert wire.shut
    assert wire.ids == [[1]]


@on_loop
async def test_closing_does_not_linger_for_credit_that_cannot_come():
    wire = Wire()
    wire.grant(1, 1000)
    wire.open()
    wire.send(cast(1))
    wire.send(cast(2))
    await turn(2)
    wire.close(linger_s=1000)
    assert wire.shut
    assert wire.ids == [[1]]


@on_loop
async def test_linger_ends():
    wire = Wire()
    wire.send(cast(1))
    wire.close(linger_s=0.001)
    while not wire.shut:
        await turn()
    assert wire.frames == []


@on_loop
async def test_replies_that_a_peer_does_not_read_are_bounded() -> None:
    wire = Wire(Limits(exempt_bytes_max=1000), room=0)
    for number in range(100):
        wire.send_exempt(reply(number, bytes(100)))
    assert wire.counters().queued_bytes < 1000 + 200
    assert wire.counters().dropped + wire.counters().queued_messages == 100
    wire.open()
    await turn()
    wire.send_exempt(reply(100))
    assert wire.ids[-1][-1] == 100  # there is room again


@on_loop
async def test_messages_queued_when_the_connection_ended_are_counted() -> None:
    wire = Wire(room=0)
    wire.send(cast(1))
    wire.send_exempt(reply(2))
    wire._end()
    assert wire.counters().dropped == 2
    assert wire.counters().queued_messages == 0
