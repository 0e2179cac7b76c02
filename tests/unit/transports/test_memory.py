"""What only the twin can do; the rest is in `test_contract.py`."""

import asyncio
from collections.abc import Sequence

import pytest

from fdn.testing import virtual
from fdn.transports.channel import Channel
from fdn.transports.errors import EndpointInvalid
from fdn.transports.keys import OTHER_KEY, Keys
from fdn.transports.limits import Limits
from fdn.transports.memory import MemoryNetwork, MemoryTransport
from fdn.transports.transport import EventKind
from tests.unit.transports.harness import Dialled, Listening, Rig, cast, reply, scenario

A, B = "memory://a", "memory://b"
ONE, OTHER, STRANGER = (bytes([digit]) * 32 for digit in range(3))
PATIENT = Limits(heartbeat_interval_s=100, heartbeat_timeout_s=1000, heartbeat_stalled_s=1000)
BRISK = Limits(heartbeat_interval_s=0.001, heartbeat_timeout_s=0.01, heartbeat_stalled_s=0.01, connect_timeout_s=0.01)


@pytest.fixture
def rig() -> Rig:
    return Rig("memory")


class Known:
    """Keys of somebody who knows two listeners, and lets two in."""

    def __init__(self, public: bytes, known: Sequence[bytes] = (ONE, OTHER)) -> None:
        self.public, self.secret = public, b""
        self.refused: list[str] = []
        self._known = known

    def refusal(self, key: bytes) -> str:
        return "" if key in self._known else "unknown"

    def listeners(self, peer: str) -> Sequence[bytes]:
        return self._known

    def on_refused(self, endpoint: str, who: str, reason: str) -> None:
        self.refused.append(reason)


def two(rig: Rig, limits: Limits) -> tuple[Listening, Listening, Dialled]:
    here, there = rig.transport(limits), rig.transport(limits)
    return Listening(here, A), Listening(there, B), Dialled(here, B)


@scenario
async def test_a_cut_holds_both_directions_and_a_heal_delivers_in_order(rig: Rig):
    _, there, dialled = two(rig, PATIENT)
    await dialled.connected()
    dialled.connection.send(cast(1))
    await there.inbox.count(1)
    rig.network.cut(A, B)
    for number in range(2, 6):
        dialled.connection.send(cast(number))
        there.listener.send(there.inbox.entries[0].source, reply(number))
        await asyncio.sleep(0)
    third = Listening(rig.transport(), "memory://c")  # who is not cut off is not harmed
    other = await Dialled(rig.transport(), B).connected()
    other.connection.send(cast(100))
    await there.inbox.count(2)
    assert there.inbox.ids == [1, 100]
    assert third.endpoint == "memory://c"
    rig.network.heal(B, A)
    await there.inbox.count(6)
    await dialled.inbox.count(4)
    assert there.inbox.ids == [1, 100, 2, 3, 4, 5]
    assert dialled.inbox.ids == [2, 3, 4, 5]
    assert dialled.events.kinds == [EventKind.CONNECTED]


@scenario
async def test_a_cut_that_outlasts_the_heartbeats_ends_the_connection(rig: Rig):
    _, there, dialled = two(rig, BRISK)
    await dialled.connected()
    rig.network.cut(A, B)
    dialled.connection.send(cast(1))
    event = await dialled.events.kind(EventKind.CLOSED)
    assert "silent" in event.detail
    rig.network.heal(A, B)
    again = Dialled(rig.transport(), B)
    again.connection.send(cast(2))
    await there.inbox.count(1)
    assert there.inbox.ids == [2]


@scenario
async def test_a_dial_into_a_cut_gets_no_reply(rig: Rig):
    here, there = rig.transport(BRISK), rig.transport(BRISK)
    Listening(here, A)
    listening = Listening(there, B)
    rig.network.cut(A, B)
    listening.listener.close()  # gone or not: nobody can tell
    dialled = Dialled(here, B)
    await dialled.events.kind(EventKind.UNREACHABLE)
    assert dialled.events.kinds == [EventKind.UNREACHABLE]


@pytest.mark.parametrize(
    ("cut_s", "ends_after_s", "kind"),
    [(2, 3, EventKind.CONNECTED), (4, 7, EventKind.CONNECTED), (15.5, 16, EventKind.UNREACHABLE)],
)
@virtual
async def test_a_dial_into_a_cut_is_retransmitted_until_its_timeout(cut_s, ends_after_s, kind):
    loop, network, events = asyncio.get_running_loop(), MemoryNetwork(), asyncio.Queue()
    here, there = (MemoryTransport(network, loop, Limits(connect_timeout_s=16)) for _ in range(2))
    Listening(here, A)
    Listening(there, B)
    network.cut(A, B)
    loop.call_later(cut_s, network.heal, A, B)
    began_at = loop.time()
    here.dial(Channel.COORDINATION, B, lambda batch: None, events.put_nowait)
    assert ((await events.get()).kind, loop.time() - began_at) == (kind, pytest.approx(ends_after_s, abs=0.01))


@scenario
async def test_a_listener_that_closes_behind_a_cut_is_noticed_when_it_heals(rig: Rig):
    _, there, dialled = two(rig, PATIENT)
    await dialled.connected()
    rig.network.cut(A, B)
    there.listener.close()
    await asyncio.sleep(0)
    assert dialled.events.kinds == [EventKind.CONNECTED]
    rig.network.heal(A, B)
    await dialled.events.kind(EventKind.CLOSED)


@scenario
async def test_only_memory_endpoints_are_accepted_and_zero_makes_a_name(rig: Rig):
    transport = rig.transport()
    with pytest.raises(EndpointInvalid, match="memory://NAME"):
        transport.dial(Channel.DATA, "tcp://127.0.0.1:1", lambda batch: None, lambda event: None)
    names = {Listening(transport, "memory://n:0").endpoint for _ in range(3)}
    assert len(names) == 3
    assert "memory://n:0" not in names


@scenario
async def test_transports_on_different_loops_and_threads_talk(rig: Rig):
    loop, far = rig.parked()
    listening = Listening(far, A)
    dialled = await Dialled(rig.transport(), A).connected()

    async def answer() -> None:
        await listening.inbox.count(500)
        for batch in listening.inbox.entries:
            for envelope in batch.envelopes:
                assert listening.listener.send(batch.source, reply(envelope.id))  # fewer than answers_hwm

    answering = asyncio.create_task(asyncio.to_thread(loop.run_until_complete, answer()))
    for number in range(500):
        dialled.connection.send(cast(number))
        await asyncio.sleep(0)
    await dialled.inbox.count(500)
    await answering
    assert dialled.inbox.ids == list(range(500))


@scenario
async def test_a_link_with_latency_takes_time_and_keeps_the_order(rig: Rig):
    _, there, dialled = two(rig, PATIENT)
    await dialled.connected()
    loop = asyncio.get_running_loop()
    rig.network.delay_s = 0.02
    sent_at = loop.time()
    for number in range(1, 4):
        dialled.connection.send(cast(number))
    await there.inbox.count(3)
    assert loop.time() - sent_at >= 0.02
    rig.network.delay_s = 0.0
    dialled.connection.send(cast(4))  # behind what is under way
    await there.inbox.count(4)
    assert there.inbox.ids == [1, 2, 3, 4]


@scenario
async def test_keys_let_in_whom_zeromq_would(rig: Rig):
    def plugged(keys: Keys | None) -> MemoryTransport:
        return MemoryTransport(rig.network, asyncio.get_running_loop(), keys=keys)

    keys = Known(ONE)
    guarded, open_to_all = Listening(plugged(keys), A), Listening(plugged(None), B)
    dialled = await Dialled(plugged(Known(OTHER)), A).connected()
    dialled.connection.send(cast(1))
    await guarded.inbox.count(1)
    guarded.listener.send(guarded.inbox.entries[0].source, reply(1))
    await dialled.inbox.count(1)
    assert (guarded.inbox.entries[0].key, dialled.inbox.entries[0].key) == (OTHER, ONE)

    for stranger, endpoint, why in (
        (Known(STRANGER), A, "unknown"),
        (None, A, "only one side has keys"),
        (Known(OTHER, [OTHER]), A, OTHER_KEY),
        (Known(OTHER), B, "only one side has keys"),
    ):
        refused = Dialled(plugged(stranger), endpoint)
        assert why in (await refused.events.kind(EventKind.DENIED)).detail
        refused.connection.send(cast(2))
    assert [len(guarded.inbox.entries), len(open_to_all.inbox.entries), len(keys.refused)] == [1, 0, 3]
    with pytest.raises(EndpointInvalid, match="no key of n7 is authorised"):
        Dialled(plugged(Known(ONE, [])), A, peer="n7")
