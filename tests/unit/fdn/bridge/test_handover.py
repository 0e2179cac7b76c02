"""The handover of durable events, on a model of a PUSH socket whose kernel state the test controls."""

import asyncio
import itertools
from types import SimpleNamespace

from fdn.bridge.connections import SendState
from fdn.bridge.handover import EventHandover
from fdn.testing import virtual

QUICK, STALLED = 1, 2  # descriptors
EVENTS = 256  # a consumer's whole window
KERNEL_EVENTS = 4  # the events that fill the stalled connection's buffer


class Push(dict):
    """An ipc PUSH with two PULLs, of which one never reads. It is also its own connection table and barrier.

    As in libzmq, the socket sends on the second connection before its monitor reports that connection.
    """

    options = SimpleNamespace(endpoints=[SimpleNamespace(scheme="ipc")], secret="")
    is_writable = True

    def __init__(self):
        super().__init__({QUICK: 0.0})
        self.loop = asyncio.get_running_loop()
        self.connections = self
        self.on_disconnect = []
        self.tasks = []
        self.sent = {QUICK: [], STALLED: []}
        self._turns = itertools.cycle(self.sent)

    def spawn(self, coroutine):
        self.tasks.append(self.loop.create_task(coroutine))

    def send_zero_copy(self, frames, on_released):
        is_full = len(self.sent[STALLED]) == KERNEL_EVENTS
        self.sent[QUICK if is_full else next(self._turns)].append(frames)
        self.loop.call_soon(on_released)
        return 0

    def catch_up(self):
        self[STALLED] = 0.0

    def send_states(self):
        unread = {QUICK: 0, STALLED: 4096 * len(self.sent[STALLED])}
        return {it: SendState(is_ipc=True, is_clear=not unread[it], position=unread[it]) for it in self}

    def set_send_buffer(self, descriptor, size):
        pass

    def new_barrier(self):
        return self

    async def cross(self):
        await asyncio.sleep(0)


@virtual
async def test_a_stalled_pull_that_is_not_reported_yet_holds_back_few_events():
    socket = Push()
    handover = EventHandover(socket)
    futures = [handover.submit([bytes([number])], is_watched=True) for number in range(EVENTS)]
    await asyncio.wait(futures, timeout=5)
    for task in socket.tasks:
        task.cancel()
    waiting = {number for number, it in enumerate(futures) if not it.done()}
    unread = {frames[0][0] for frames in socket.sent[STALLED]}
    assert len(unread) == KERNEL_EVENTS
    assert unread <= waiting
    assert len(waiting) <= EVENTS // 4
