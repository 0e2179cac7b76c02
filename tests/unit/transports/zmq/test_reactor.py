"""Sockets on the loop: no stall, and no socket that starves another."""

import asyncio
import contextlib
import functools
from collections.abc import Callable
from typing import cast as cast_to

import pytest
import zmq

from fdn.transports.channel import Channel
from fdn.transports.limits import Limits
from fdn.transports.transport import Batch
from fdn.transports.zmq.reactor import Reactor, SocketPump
from tests.unit.transports.harness import Dialled, Listening, Log, Rig, cast, reply, scenario


class Pair:
    """An inproc PAIR whose near end is in a reactor; the far end is written from the test."""

    def __init__(self, context: zmq.Context, reactor: Reactor, channel: Channel, log: Log[str], name: str) -> None:
        self.listener_socket = context.socket(zmq.PAIR)
        self.listener_socket.bind(f"inproc://{name}")
        self.dialler_socket = context.socket(zmq.PAIR)
        self.dialler_socket.connect(f"inproc://{name}")
        self._log = log
        self._name = name
        self.pump = SocketPump(reactor, self.dialler_socket, channel, self._read)

    def fill(self, count: int) -> None:
        for _ in range(count):
            self.listener_socket.send(b"", zmq.NOBLOCK)

    def _read(self) -> None:
        self.dialler_socket.recv(zmq.NOBLOCK)
        self._log(self._name)

    def close(self) -> None:
        self.pump.close()
        self.dialler_socket.close(0)
        self.listener_socket.close(0)


@pytest.mark.parametrize("messages", [0, 1, 3])
def test_a_wake_up_that_reads_first_drains_the_socket_and_leaves_it_armed(messages):
    async def body() -> None:
        log = Log[bytes]()
        reactor = Reactor(asyncio.get_running_loop(), Limits(drain_s_max=1000))
        with zmq.Context() as context, context.socket(zmq.PAIR) as near, context.socket(zmq.PAIR) as far:
            near.bind("inproc://first")
            far.connect("inproc://first")

            def read() -> None:
                with contextlib.suppress(zmq.Again):
                    log(near.recv(zmq.NOBLOCK))

            pump = SocketPump(reactor, near, Channel.DATA, read, reads_first=True)
            await asyncio.sleep(0)  # the turn after the registration
            for _ in range(messages):
                far.send(b"early")
            pump.turn(True)
            assert log.entries == [b"early"] * messages
            far.send(b"late")
            await log.until(lambda: b"late" in log.entries)
            pump.close()

    asyncio.run(body())


def test_a_flood_yields_after_its_budget_and_control_goes_first():
    async def body() -> None:
        log = Log[str]()
        reactor = Reactor(asyncio.get_running_loop(), Limits(drain_messages_max=5, drain_s_max=1000))
        with zmq.Context() as context:
            pairs = [Pair(context, reactor, channel, log, channel.value) for channel in reversed(Channel)]
            for pair in pairs:
                pair.fill(20)
            await log.until(lambda: len(log.entries) == 80)
            for pair in pairs:
                pair.close()
        rounds = [log.entries[start : start + 20] for start in range(0, 80, 20)]
        assert all(turn == [channel.value for channel in Channel for _ in range(5)] for turn in rounds)

    asyncio.run(body())


def test_time_is_a_budget_too_and_one_message_is_always_read():
    async def body() -> None:
        log = Log[str]()
        reactor = Reactor(asyncio.get_running_loop(), Limits(drain_s_max=1e-9))
        with zmq.Context() as context:
            data = Pair(context, reactor, Channel.DATA, log, "data")
            gossip = Pair(context, reactor, Channel.GOSSIP, log, "gossip")
            data.fill(5)
            gossip.fill(5)
            await log.until(lambda: len(log.entries) == 10)
            assert log.entries == ["gossip", "data"] * 5
            data.close()
            gossip.close()

    asyncio.run(body())


def test_a_peer_with_slow_messages_does_not_set_the_rate_of_another(monkeypatch):
    async def body() -> None:
        loop, log, clock = asyncio.get_running_loop(), Log[bytes](), [0.0]
        with zmq.Context() as context, contextlib.ExitStack() as stack:
            near, slow, quick = (stack.enter_context(context.socket(it)) for it in (zmq.PULL, zmq.PUSH, zmq.PUSH))
            near.bind("inproc://near")
            for socket, messages in ((slow, [b"slow"]), (quick, [b"quick"] * 100)):
                socket.connect("inproc://near")
                for message in messages:
                    socket.send(message)

            def handle(message: bytes) -> None:
                if message == b"slow":
                    clock[0] += 0.02
                    slow.send(message)
                log(message)

            def read_ahead():
                return functools.partial(handle, near.recv())

            reactor = Reactor(loop, Limits())
            pump = SocketPump(reactor, near, Channel.DATA, lambda: read_ahead()(), read_ahead=read_ahead)
            stack.callback(pump.close)
            monkeypatch.setattr(pump, "_now", lambda: clock[0])
            await log.until(lambda: log.entries.count(b"quick") == 100)
            assert log.entries.count(b"slow") < 10

    asyncio.run(body())


def test_a_handler_that_raises_does_not_silence_the_socket():
    async def body() -> None:
        loop = asyncio.get_running_loop()
        raised = Log[object]()
        loop.set_exception_handler(lambda loop, context: raised(context["exception"]))
        log = Log[str]()
        reactor = Reactor(loop, Limits())
        with zmq.Context() as context:
            pair = Pair(context, reactor, Channel.DATA, log, "x")
            read = pair.pump._read

            def stumble() -> None:
                pair.dialler_socket.recv(zmq.NOBLOCK)
                raise ZeroDivisionError

            pair.pump._read = stumble
            pair.fill(3)
            await raised.until(lambda: len(raised.entries) == 3)
            pair.pump._read = read
            pair.fill(1)
            await log.until(lambda: bool(log.entries))
            pair.close()
        assert all(isinstance(error, ZeroDivisionError) for error in raised.entries)

    asyncio.run(body())


def test_a_handler_that_raises_does_not_silence_the_other_sockets():
    async def body() -> None:
        loop = asyncio.get_running_loop()
        raised = Log[object]()
        loop.set_exception_handler(lambda loop, context: raised(context["exception"]))
        log = Log[str]()
        reactor = Reactor(loop, Limits(drain_messages_max=5, drain_s_max=1000))
        with zmq.Context() as context:
            first, second = (Pair(context, reactor, channel, log, channel.value) for channel in tuple(Channel)[:2])
            read = first.pump._read

            def stumble() -> None:
                read()
                if log.entries.count("coordination") == 6:  # the other waits for its second turn then
                    raise ZeroDivisionError

            first.pump._read = stumble
            first.fill(20)
            second.fill(20)
            await log.until(lambda: len(log.entries) == 40)
            first.close()
            second.close()
        assert len(raised.entries) == 1

    asyncio.run(body())


class SteppedLoop:
    """A loop that does what the test says, when it says so."""

    def __init__(self) -> None:
        self.now = 0.0
        self.ready: list[Callable[[], None]] = []

    def time(self) -> float:
        return self.now

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.ready.append(callback)

    def step(self) -> None:
        ready, self.ready = self.ready, []
        for callback in ready:
            callback()

    def add_reader(self, fd: int, callback: Callable[[], None]) -> None:
        """It never tells: whatever is read here was found by asking."""

    def remove_reader(self, fd: int) -> None:
        pass


def stepped(spin_s: float) -> tuple[SteppedLoop, Reactor]:
    loop = SteppedLoop()
    return loop, Reactor(cast_to(asyncio.AbstractEventLoop, loop), Limits(spin_s=spin_s))


def test_a_backlog_that_waits_long_for_its_turn_is_given_more_time_but_not_for_payloads():
    log = Log[str]()
    loop, reactor = stepped(0.0)
    with zmq.Context() as context:
        pairs = [Pair(context, reactor, channel, log, channel.value) for channel in (Channel.GOSSIP, Channel.DATA)]

        def read_slowly(read: Callable[[], None]) -> None:
            read()
            loop.now += 0.001

        for pair in pairs:
            pair.pump._read = functools.partial(read_slowly, pair.pump._read)
            pair.fill(150)
        counts = []
        for pause_s in (0.0, 0.0, 1.0, 1.0, 0.0):  # another callback of this loop takes so long
            log.entries.clear()
            loop.now += pause_s
            loop.step()
            counts.append((log.entries.count("gossip"), log.entries.count("data")))
        for pair in pairs:
            pair.close()
    for place, (gossip, data) in enumerate(counts):  # one a millisecond: two or three in the usual turn
        assert (gossip > 40) == (place in (2, 3))
        assert data <= 4


def test_the_reactor_spins_for_a_moment_after_each_message_and_then_sleeps():
    log = Log[str]()
    loop, reactor = stepped(0.5)
    with zmq.Context() as context:
        pair = Pair(context, reactor, Channel.DATA, log, "data")
        loop.step()  # the look that every new socket gets
        assert loop.ready == []
        pair.pump.writable_after_send()
        for now in (0.1, 0.2, 0.4):  # each within 0.5 s of the last
            loop.now = now
            pair.fill(1)
            loop.step()
        assert log.entries == ["data"] * 3
        loop.now = 0.89
        loop.step()
        assert loop.ready
        loop.now = 0.9
        loop.step()
        assert loop.ready == []
        pair.fill(1)
        loop.step()
        assert len(log.entries) == 3  # asleep: only the descriptor would tell
        pair.close()


@pytest.mark.parametrize(("spin_s", "channel"), [(0.0, Channel.DATA), (0.5, Channel.COORDINATION)])
def test_the_reactor_does_not_spin_when_disabled_or_for_control_sockets(spin_s: float, channel: Channel):
    log = Log[str]()
    loop, reactor = stepped(spin_s)
    with zmq.Context() as context:
        pair = Pair(context, reactor, channel, log, "x")
        loop.step()
        pair.pump.writable_after_send()
        assert loop.ready == []
        pair.close()


def test_a_handler_that_raises_does_not_end_spinning_for_good():
    log = Log[str]()
    loop, reactor = stepped(0.5)
    with zmq.Context() as context:
        pair = Pair(context, reactor, Channel.DATA, log, "x")
        loop.step()
        read = pair.pump._read

        def stumble() -> None:
            pair.dialler_socket.recv(zmq.NOBLOCK)
            raise ZeroDivisionError

        pair.pump._read = stumble
        pair.pump.writable_after_send()
        pair.fill(2)
        with pytest.raises(ZeroDivisionError):
            loop.step()
        pair.pump._read = read
        loop.step()
        assert log.entries == ["x"]
        pair.fill(1)
        loop.step()
        assert log.entries == ["x", "x"]
        pair.close()


@scenario
async def test_calls_and_replies_pass_while_both_ends_spin(rig: Rig):
    limits = Limits(spin_s=0.01)
    listening = Listening(rig.transport(limits), rig.fresh)
    dialled = await Dialled(rig.transport(limits), listening.endpoint).connected()
    for number in range(20):
        dialled.connection.send(cast(number))
        await listening.inbox.count(number + 1)
        assert listening.listener.send(listening.inbox.entries[-1].source, reply(number))
        await dialled.inbox.count(number + 1)
    assert dialled.inbox.ids == list(range(20))


def test_a_closed_pump_is_not_called_again():
    async def body() -> None:
        log = Log[str]()
        reactor = Reactor(asyncio.get_running_loop(), Limits())
        with zmq.Context() as context:
            pair = Pair(context, reactor, Channel.DATA, log, "x")
            pair.fill(3)
            pair.close()
            pair.pump.close()
            await asyncio.sleep(0)
        assert log.entries == []

    asyncio.run(body())


@pytest.mark.parametrize("window", [1, 3, 64])
@scenario
async def test_traffic_both_ways_never_stalls(rig: Rig, window: int):
    """Sends consume the edge that announces what arrives: without a second look at the events this hangs."""

    def answer(batch: Batch) -> None:
        for envelope in batch.envelopes:
            assert listener.send(batch.source, reply(envelope.id))

    listener = rig.transport().listen(Channel.DATA, rig.fresh, answer)
    dialled = await Dialled(rig.transport(), listener.endpoint).connected()
    total = min(960, 240 * window)
    for number in range(total):
        dialled.connection.send(cast(number))
        await dialled.inbox.count(number + 1 - window)
    await dialled.inbox.count(total)
    assert dialled.inbox.ids == list(range(total))


def test_a_poll_does_not_swallow_the_signal_that_capacity_is_free_again():
    async def body() -> None:
        reactor = Reactor(asyncio.get_running_loop(), Limits(spin_s=3600))
        with zmq.Context() as context, context.socket(zmq.PAIR) as far, context.socket(zmq.PAIR) as near:
            far.rcvhwm = near.sndhwm = 4
            far.bind("inproc://room")
            near.connect("inproc://room")
            room: list[None] = []
            pump = SocketPump(reactor, near, Channel.DATA, lambda: None, lambda: room.append(None))
            reactor._spinning = True  # by hand, here
            pump.turn()
            while True:
                near.send(b"", zmq.NOBLOCK)
                if not pump.writable_after_send():
                    break
            room.clear()
            reactor._spin()
            assert not room
            while int(far.get(zmq.EVENTS)) & zmq.POLLIN:
                far.recv(zmq.NOBLOCK)
            reactor._spin()
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            assert room
            pump.close()

    asyncio.run(body())
