from fdn.client.client_send_queue import ClientSendQueue, ConnectionCredit, QueuedEnvelope
from fdn.client.codec import Kind, decode, encode

FREE = ConnectionCredit((0, 0), 1)


def call(number: int, body: object = None, **settings: object) -> QueuedEnvelope:
    return QueuedEnvelope(Kind.CALL, "x", number, encode(body), **settings)  # type: ignore[arg-type]


def numbers(frame: bytes | None) -> list[int]:
    return [received.id for received in decode(frame or b"")]


def test_queued_envelopes_go_out_as_one_batch():
    outbox = ClientSendQueue()
    for number in range(3):
        outbox.put(call(number))
    assert numbers(outbox.next_batch(FREE, 0)) == [0, 1, 2]
    assert outbox.next_batch(FREE, 0) is None
    assert not outbox.ready(FREE)


def test_batches_are_bounded():
    outbox = ClientSendQueue()
    for number in range(600):
        outbox.put(call(number))
    outbox.put(call(600, bytes(70_000)))
    outbox.put(call(601, bytes(70_000)))
    counts = [len(numbers(outbox.next_batch(FREE, 0))) for _ in range(4)]
    assert counts == [512, 89, 1, 0]


def test_envelopes_that_need_no_credit_go_ahead_in_a_batch_of_their_own():
    outbox, credit = ClientSendQueue(), ConnectionCredit((1, 10_000), 5)
    outbox.put(call(1))
    outbox.put(QueuedEnvelope(Kind.CANCEL, "", 9))
    assert numbers(outbox.next_batch(credit, 0)) == [9]
    assert numbers(outbox.next_batch(credit, 0)) == [1]
    outbox.put(call(2))
    assert not outbox.ready(credit)
    assert outbox.next_batch(credit, 0) is None
    outbox.put(QueuedEnvelope(Kind.CANCEL, "", 2))
    assert numbers(outbox.next_batch(credit, 0)) == [2], "exempt"
    credit.on_credit([5, 3, 10_000])
    assert numbers(outbox.next_batch(credit, 0)) == [2]


def test_the_deadline_is_what_is_left_when_the_batch_is_written():
    outbox = ClientSendQueue()
    outbox.put(call(1, deadline_at=10.0))
    outbox.put(call(2, deadline_at=12.0005))
    outbox.put(call(3, deadline_at=12.00001))
    outbox.put(call(4))
    found = decode(outbox.next_batch(FREE, 12.0) or b"")
    assert [(received.id, received.deadline_ms) for received in found] == [(2, 1), (3, 1), (4, 0)]


def test_a_cancelled_envelope_is_not_sent():
    outbox, sent = ClientSendQueue(), []
    given_up = call(1, on_sent=lambda: sent.append(1))
    outbox.put(given_up)
    outbox.put(call(2, on_sent=lambda: sent.append(2)))
    given_up.dropped = True
    assert numbers(outbox.next_batch(FREE, 0)) == [2]
    assert sent == [2]
    last = call(3)
    outbox.put(last)
    last.dropped = True
    assert outbox.next_batch(FREE, 0) is None


def test_the_outbox_fills_and_regains_capacity():
    outbox, woken = ClientSendQueue(), []
    for number in range(1024):
        assert not outbox.full
        outbox.put(call(number))
    assert outbox.full
    outbox.space_freed.add(lambda: woken.append(1))
    outbox.next_batch(FREE, 0)
    assert woken
    assert not outbox.full
    outbox.clear()
    outbox.put(call(1, bytes(9_000_000)))
    assert outbox.full, "by bytes"
    outbox.next_batch(FREE, 0)
    assert not outbox.full


def test_a_waiter_is_notified_when_all_is_sent_even_if_nothing_needed_credit():
    outbox, woken = ClientSendQueue(), []
    outbox.space_freed.add(lambda: woken.append(1))
    outbox.put(QueuedEnvelope(Kind.CANCEL, "", 9))
    outbox.next_batch(FREE, 0)
    assert woken


def test_another_connection_gets_what_had_not_begun():
    outbox, woken = ClientSendQueue(), []
    outbox.space_freed.add(lambda: woken.append(1))
    for kind in (Kind.CALL, Kind.ITEM, Kind.END, Kind.CAST, Kind.EVENT, Kind.REPLY, Kind.CANCEL, Kind.SUBSCRIBE):
        outbox.put(QueuedEnvelope(kind, "", kind))
    outbox.on_lost()
    assert numbers(outbox.next_batch(FREE, 0)) == [Kind.CALL, Kind.CAST, Kind.EVENT]
    assert woken


def test_the_unsent_messages_of_a_lost_former_connection_leave_first():
    former, outbox = ClientSendQueue(), ClientSendQueue()
    former.put(call(1))
    former.put(call(2))
    outbox.put(call(3))
    assert outbox.adopt(former)
    assert numbers(outbox.next_batch(FREE, 0)) == [1, 2, 3]
    assert (len(former), len(outbox)) == (0, 0)


def test_credit():
    credit = ConnectionCredit((2, 1000), epoch=5)
    credit.spend(1, 10)
    assert not credit.spent
    credit.spend(1, 10)
    assert credit.spent
    credit.on_credit([4, 100, 100_000])  # of another connection
    credit.on_credit("nonsense")
    assert credit.spent
    credit.on_credit([5, 4, 1000])
    assert not credit.spent
    credit.spend(1, 2000)
    assert credit.spent
    credit.on_credit([5, 1, 1])  # late
    credit.on_credit([5, 4, 5000])
    assert not credit.spent
    for _ in range(10):
        FREE.spend(100, 10**9)
    assert not FREE.spent
