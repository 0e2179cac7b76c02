"""No pool reuses a buffer while anything refers to its bytes, and each pool reuses it afterwards."""

import concurrent.futures
import contextlib
import gc
import os
import queue
import socket
from collections.abc import Callable, Iterator
from unittest import mock

import msgspec
import numpy as np
import pytest
import zmq

from fdn.transports import copy_pool
from fdn.transports.detours import StagingBudget
from fdn.transports.leases import address_of
from fdn.transports.limits import Limits
from fdn.transports.reassembly import BufferPool
from fdn.transports.shm.handles import as_handles
from fdn.transports.shm.pool import SegmentPool
from fdn.transports.shm.segment import segment_of
from fdn.transports.shm.staging import StagingWriter, accept_offer
from fdn.workers.pipe import WorkerPipe

SIZE = 512 * 1024
ROOM = 32 * SIZE
Source = Callable[[int], memoryview]  # returns a pooled buffer that is filled with one byte


def filled(view: memoryview, byte: int) -> memoryview:
    view[:] = bytes([byte]) * SIZE
    return view


@pytest.fixture(params=["copy", "reassembly", "own segment", "mapped segment", "staging"])
def source(request, tmp_path, monkeypatch) -> Iterator[Source]:
    buffers = BufferPool(Limits())
    sender, receiver = (SegmentPool(4 * ROOM, 200, ROOM, str(tmp_path)) for _ in range(2))
    writer = StagingWriter(StagingBudget(ROOM), mock.Mock(), 7402, str(tmp_path))
    reader = accept_offer(writer.offer, 7402, str(tmp_path))
    monkeypatch.setattr(copy_pool, "_buffers", [])
    # Staging leaves the last half of a file system alone, and the disk of `tmp_path` may be fuller.
    monkeypatch.setattr(os, "fstatvfs", lambda fd: mock.Mock(f_blocks=0))

    def mapped(byte: int) -> memoryview:
        receiver.settle()
        sent = filled(sender.allocate(SIZE), byte)
        return receiver.receive(segment_of(sent).name, 0, SIZE)

    yield {
        "copy": lambda byte: copy_pool.copy_of(bytes([byte]) * SIZE),
        "reassembly": lambda byte: filled(buffers.buffer(SIZE), byte),
        "own segment": lambda byte: filled(sender.allocate(SIZE), byte),
        "mapped segment": mapped,
        "staging": lambda byte: reader.read(writer.stage([bytes([byte]) * SIZE]))[0],
    }[request.param]
    for opened in (reader, writer, sender, receiver):
        opened.close()


def outliving_a_release(view: memoryview) -> memoryview:
    with view:
        return view[1:]


def rescued_from_a_cycle(view: memoryview) -> memoryview:
    rescued = []

    class Cycle:
        def __del__(self) -> None:
            rescued.append(self.view)

    cycle = Cycle()
    cycle.view, cycle.itself = view, cycle
    del cycle, view
    gc.collect()
    return rescued.pop()


@pytest.mark.parametrize(
    "hold",
    [
        lambda view: view,
        lambda view: view[5:][::2].toreadonly(),
        lambda view: view.cast("Q"),
        lambda view: np.frombuffer(view, np.uint8).reshape(2, -1)[1].T,
        lambda view: np.asarray(view)[7:].data,
        lambda view: np.ndarray(9, np.uint8, view),
        msgspec.Raw,
        lambda view: zmq.Frame(view, copy=False, copy_threshold=0),
        outliving_a_release,
    ],
    ids=["view", "slice", "cast", "array", "array's view", "ndarray", "raw", "frame", "released"],
)
def test_a_held_buffer_keeps_its_content(source: Source, hold):
    held = hold(source(1))
    assert [source(2)[0] for _ in range(3)] == [2, 2, 2]
    assert set(memoryview(held).tobytes()) == {1}


def test_a_view_that_a_finalizer_rescues_keeps_its_content(source: Source):
    held = rescued_from_a_cycle(source(1))
    assert source(2)[0] == 2
    assert set(held) == {1}


def test_a_buffer_is_reused_once_another_thread_has_dropped_its_last_view(source: Source):
    held = [source(1)[0:]]
    address = address_of(held[0])
    with concurrent.futures.ThreadPoolExecutor(1) as threads:
        threads.submit(held.clear).result(30)
    assert address_of(source(2)) == address


def test_threads_read_their_buffers_while_the_pool_hands_out_others(source: Source):
    passed: queue.Queue[tuple[int, np.ndarray] | None] = queue.Queue(4)

    def count_overwritten() -> int:
        return sum(not (array == byte).all() for byte, array in iter(lambda: passed.get(timeout=30), None))

    with concurrent.futures.ThreadPoolExecutor(3) as threads:
        counts = [threads.submit(count_overwritten) for _ in range(3)]
        for byte in range(256):
            passed.put((byte, np.frombuffer(source(byte), np.uint8)), timeout=30)
        for _ in counts:
            passed.put(None, timeout=30)
    assert [it.result() for it in counts] == [0, 0, 0]


def test_a_message_in_a_socket_keeps_its_content(source: Source):
    with zmq.Context() as context, context.socket(zmq.PAIR) as one, context.socket(zmq.PAIR) as other:
        one.bind("inproc://leases")
        other.connect("inproc://leases")
        one.send(source(1), copy=False)
        assert source(2)[0] == 2
        assert other.poll(30_000)
        assert other.recv() == b"\1" * SIZE


def test_a_forked_child_keeps_the_content_of_its_view(source: Source):
    view = source(1)
    refilled, on_refilled = os.pipe()
    if not (pid := os.fork()):
        os.close(on_refilled)
        os.read(refilled, 1)
        os._exit(view[0])
    del view
    source(2)
    os.close(on_refilled)
    os.close(refilled)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 1


def test_a_workers_message_that_a_finalizer_rescues_keeps_its_content():
    one, other = socket.socketpair()
    with contextlib.closing(WorkerPipe(one)) as sender, contextlib.closing(WorkerPipe(other)) as receiver:
        sender.send([b"\1" * 8 * SIZE])
        held = rescued_from_a_cycle(receiver.receive().buffers[0])
        sender.send([b"\2" * 8 * SIZE])
        assert (held[0], receiver.receive().buffers[0][0]) == (1, 2)


def test_a_queued_handle_keeps_its_segment(tmp_path):
    pool = SegmentPool(ROOM, 10, ROOM, str(tmp_path))
    [handle], _ = as_handles([filled(pool.allocate(SIZE), 1)])
    filled(pool.allocate(SIZE), 2)
    assert handle.segment[0] == 1
