"""A C client is a full instance: it has a name, and its calls and at-least-once messages outlive its node."""

import concurrent.futures
import contextlib
import signal
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import msgpack
import pytest

import fdn.sync
from fdn.testing import ProcessCluster, eventually
from tests.interop.conformance import APP, Keyed
from tests.interop.listener import Listener
from tests.interop.peers import PATIENCE_S, PATIENT
from tests.interop.program import Program, program_command
from tests.interop.test_stops import cluster, program, run  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

BYE, CALL, REPLY, ERROR, END, CANCEL, EVENT, CORE, HANDLED = 4, 5, 6, 7, 9, 10, 14, 18, 22
DEDUP_ID, ATTACHMENTS, ORIGIN, SEQUENCE, MISSED, STAMP, TERM, NEXT = 4, 6, 7, 10, 17, 31, 42, 44
ITEMS = 2000  # several windows
WEDGING = {"FDN_DATA__BEAT_INTERVAL_S": "0.1", "FDN_DATA__STALL_WARN_S": "1", "FDN_DATA__STALL_MAX_S": "3"}

blocking = fdn.App("blocking")


@blocking.service("block")
async def block() -> str:
    """Block the node's event loop until a file appears in its working directory."""
    eventually("the test releases the node", Path("released").exists, 4 * PATIENCE_S)
    return "released"


@pytest.fixture
def language():
    return "c"


def next_event(peer, subscription):
    line = peer.wait(lambda line: line.get("re") == subscription and "event" in line)
    return line["event"], line["missed"]


def test_a_caller_addresses_a_client_by_its_name(start, town):
    for name, kind in (("left", "echo"), ("right", "fail")):
        peer = start()
        peer.ask("connect", endpoints=[town[0].endpoint], cluster="test", name=name)
        peer.ask("serve", to="arm", **{"as": kind})
    with town[0].client(PATIENCE_S) as script:
        assert [script.call("arm@left", number) for number in range(4)] == [*range(4)]
        [listed] = script.call("fdn.client.ls", {"client": "left"}, channel="coordination")["clients"]
    assert listed["language"] == "c"


def test_a_flush_fails_once_after_a_cast_to_nobody(prepared, town, tmp_path):
    sender = Program([*program_command("c", prepared("c"), tmp_path), town[0].endpoint], tmp_path / "errors")
    try:
        for target, outcomes in (("echo", [True, True]), ("nobody", [False, True])):
            sender.run("cast", target)
            assert [sender.run("flush") for _ in range(2)] == outcomes
        assert "nobody" in sender.errors
        assert sender.close() == 0
    finally:
        sender.end()


@pytest.mark.long
def test_open_calls_and_streams_outlive_two_stops(start):
    environment = PATIENT | {"FDN_DRAIN_TIMEOUT_S": "600"}  # a call that stays would hold the stop up
    is_released = threading.Event()
    begun = threading.Semaphore(0)

    def pause():
        begun.release()
        assert is_released.wait(4 * PATIENCE_S)

    def numbers():
        yield from range(10)
        pause()
        yield from range(10, ITEMS)

    def wait(number: int) -> int:
        pause()
        return number

    def add_up(items: Iterator[int]) -> int:
        first = next(items)
        pause()
        return first + sum(items)

    with ProcessCluster(environment=environment) as nodes, contextlib.ExitStack() as stack:
        [staying] = nodes.start(1, app=APP)
        first, second = nodes.start(2)
        script = stack.enter_context(staying.client(4 * PATIENCE_S))
        pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor())
        stack.callback(is_released.set)
        script.serve("wait", wait)
        script.serve("add_up", add_up)
        peer = start(first, second, staying)
        for kind in ("count", "sum"):
            peer.ask("serve", to=f"c.{kind}", **{"as": kind})
        eventually("all serve", lambda: script.call("c.sum", 0, items=[1]) == 1, PATIENCE_S)
        eventually("all serve", lambda: peer.ask("call", to="echo", body=1) == 1, PATIENCE_S)
        patient = {"timeout_ms": int(4000 * PATIENCE_S)}
        made_call = peer.tell("call", to="wait", body=7, **patient)
        made_upload = peer.tell("call", to="add_up", items=[*range(ITEMS)], **patient)
        made_download = peer.tell("stream", to="count", body=[ITEMS], read=10, **patient)
        served_upload = pool.submit(script.call, "c.sum", 0, items=numbers())
        served_download = iter(script.stream("c.count", ITEMS))
        assert next(served_download) == 0
        peer.next(made_download, "read")
        assert all(begun.acquire(timeout=PATIENCE_S) for _ in range(3))

        assert [first.stop(), second.stop()] == [0, 0]

        is_released.set()
        peer.tell("read", of=made_download, count=2 * ITEMS)
        assert peer.result(made_call) == 7
        assert peer.result(made_upload) == served_upload.result(PATIENCE_S) == sum(range(ITEMS))
        assert peer.items(made_download) == [0, *served_download] == [*range(ITEMS)]


def test_a_marker_waits_behind_a_kept_call_and_needs_its_connection(start, listener):
    with Listener("next") as following, Listener("last") as last:
        peer = start()
        peer.tell("connect", endpoints=[it.endpoint for it in (listener, following, last)], cluster="bytes")
        listener.read()
        peer.tell("serve", to="hold", **{"as": "forever"})
        service = listener.read()[2]
        listener.send("data", [REPLY, "", service])
        listener.send("data", [CALL, "hold", 1], [END, "request", 1, 0, {NEXT: 0}])
        answer = listener.read()
        assert (answer[0], answer[2], answer[5]["code"]) == (ERROR, 1, "unreachable")

        listener.send("coordination", [CORE, "fdn.draining", 0, 0, None, {"stopping": True}])
        following.read()
        assert following.read()[5] == {"moved": True}
        following.send("coordination", [CORE, "fdn.draining", 0, 0, None, {"stopping": True}])
        last.read()
        last.read()
        epoch = last.hellos["data"]["epoch"]
        assert following.read()[1::4] == ["fdn.next", ["last-0123456789abcdef", epoch]]
        kept = [CALL, "hold", 2], [CALL, "hold", 3], [CANCEL, "", 2], [END, "request", 3, 0, {NEXT: epoch}]
        following.send("data", *kept)
        listener.send("data", [END, "", service])
        assert following.read() == [END, "", 3, 0, {NEXT: ""}, None]


def test_an_event_says_that_its_missed_count_is_unknown(start, listener):
    peer = start()
    peer.tell("connect", endpoints=[listener.endpoint], cluster="bytes")
    listener.read()
    heard = peer.tell("subscribe", to="news")
    number = listener.read()[2]

    def event(body, missed=0):
        return [EVENT, "news", number, 0, {MISSED: missed}, body]

    listener.send("events", [REPLY, "", number], event(0, 3), event(1, -1), event(2))
    listener.send("events", [CORE, "fdn.gap", number, 0, None, 0], event(3), event(4))
    assert [next_event(peer, heard) for _ in range(5)] == [(0, 3), (1, -1), (2, 0), (3, -1), (4, 0)]
    listener.send("coordination", [BYE])
    listener.read()
    assert listener.read()[5] == {"resumed": True}
    listener.send("events", [REPLY, "", number], event(5), event(6))
    assert [next_event(peer, heard) for _ in range(2)] == [(5, -1), (6, 0)]


def test_a_second_copy_has_the_stamp_of_its_node_or_of_its_publisher(start, listener):
    peer = start()
    peer.tell("connect", endpoints=[listener.endpoint], cluster="bytes")
    listener.read()
    heard = peer.tell("subscribe", to="news")
    number = listener.read()[2]
    metas = (
        {ORIGIN: "a", STAMP: 1, TERM: ["publisher", 1, "", False]},
        {ORIGIN: "a", STAMP: 1},
        {ORIGIN: "b", STAMP: 1, TERM: ["publisher", 1, "", True]},
        {TERM: ["publisher", 1, "", True]},
        {TERM: ["publisher", 4, "key", False]},
        {TERM: ["publisher", 2, "key", True]},
        {TERM: ["publisher", 3, "other", True]},
    )
    listener.send("events", [REPLY, "", number], *([EVENT, "news", number, 0, it, n] for n, it in enumerate(metas)))
    assert [peer.next(heard, "event") for _ in range(3)] == [0, 4, 6]


def test_an_array_gets_its_data_from_an_attachment(start, listener):
    def array(data):
        return msgpack.ExtType(2, msgpack.packb(["|u1", [3], "C", data]))

    peer = start()
    peer.tell("connect", endpoints=[listener.endpoint], cluster="bytes")
    listener.read()
    asked = peer.tell("call", to="frame")
    reply = [REPLY, "", listener.read()[2], 0, {ATTACHMENTS: [0]}, [array(0), array(b"xyz")]]
    listener.send_bytes("data", b"\x01" + msgpack.packb([reply]), b"abc")
    assert peer.result(asked) == [array(b"abc"), array(b"xyz")]


def test_a_group_reports_the_second_copy_of_an_effectively_once_event_without_a_run(start, listener):
    peer = start()
    peer.tell("connect", endpoints=[listener.endpoint], cluster="bytes")
    listener.read()
    heard = peer.tell("subscribe", to="jobs", queue="workers")
    number = listener.read()[2]
    listener.send("events", [REPLY, "", number])
    for sequence, identity in enumerate((b"a", b"a", b"b"), 1):
        listener.send("events", [EVENT, "jobs", number, 0, {SEQUENCE: sequence, DEDUP_ID: identity}, sequence])
        assert listener.read() == [HANDLED, "", number, 0, None, sequence]
    assert [line["event"] for line in peer.said(heard, "event")] == [1, 3]


@pytest.mark.parametrize("program", ["c"], indirect=True)
@pytest.mark.parametrize("role", ["group", "serve"])
def test_at_least_once_messages_outlive_a_killed_receiver(run, cluster, role):  # noqa: F811
    [node] = cluster.start(1)
    hung = run(role, node, pause_ms=600_000)
    with node.client(PATIENCE_S) as script:
        for number in range(20):
            (script.cast if role == "serve" else script.publish)(role, [number, b""], delivery="at_least_once")
        script.flush()
        successor = run(role, node)
        hung.process.kill()
        eventually("the successor handles all", lambda: sorted(successor.numbers) == [*range(20)], PATIENCE_S)
        successor.stop()
        heard = []
        (script.serve if role == "serve" else script.subscribe)(
            role, heard.append, **({"queue": role} if role == "group" else {})
        )
        (script.cast if role == "serve" else script.publish)(role, "last", delivery="at_least_once")
        eventually("the last message arrives", lambda: heard, PATIENCE_S)
    assert [getattr(it, "payload", it) for it in heard] == ["last"]


def test_callers_avoid_a_frozen_client(start, town):
    frozen, healthy = start(town[0]), start(town[0])
    for peer in (frozen, healthy):
        peer.ask("serve", to="leg", **{"as": "echo"})
    frozen.process.send_signal(signal.SIGSTOP)
    try:
        with town[0].client(PATIENCE_S) as script:

            def healths():
                rows = script.call("fdn.node.instances", {"service": "leg"}, channel="coordination")
                return sorted(it["health"] for it in rows)

            eventually("one client counts as blocked", lambda: healths() == ["critical", "passing"], PATIENCE_S)
            assert [script.call("leg", number) for number in range(10)] == [*range(10)]
    finally:
        frozen.process.send_signal(signal.SIGCONT)


def test_a_silent_address_is_dialled_with_one_key_only(start):
    with ProcessCluster(environment=PATIENT) as nodes, socket.create_server(("127.0.0.1", 0)) as silent:
        keyed, peer = Keyed(nodes), start()
        endpoints = [f"tcp://127.0.0.1:{silent.getsockname()[1]}", keyed.endpoint]
        peer.ask("connect", endpoints=endpoints, cluster="test", name="shop", keys=keyed.keys())
        silent.setblocking(False)
        silent.accept()[0].close()
        with pytest.raises(BlockingIOError):
            silent.accept()


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("addresses", [1, 2])
def test_at_least_once_events_follow_a_client_whose_node_is_killed(start, addresses):
    with ProcessCluster(environment=PATIENT) as nodes:
        staying, killed = nodes.start(2)
        peer = start(*(killed, staying)[:addresses])
        heard = peer.tell("subscribe", to="news")
        peer.result(heard)
        with staying.client(PATIENCE_S) as script:
            for number in range(300):
                script.publish("news", number, delivery="at_least_once")
                if number == 100:
                    assert next_event(peer, heard) == (0, 0)
                    killed.kill()
            assert [peer.next(heard, "event") for _ in range(1, 300)] == [*range(1, 300)]


@pytest.mark.long
def test_clients_leave_a_wedged_node(start):
    with ProcessCluster() as nodes:
        [staying] = nodes.start(1, app=APP)
        nodes.environment.update(WEDGING)
        [wedged] = nodes.start(1, app="tests.interop.test_c_instances:blocking")
        caller, receiver, newcomer = start(wedged), start(wedged), start()
        heard = receiver.tell("subscribe", to="news")
        receiver.result(heard)
        blocked = caller.tell("call", to="block", timeout_ms=600_000)
        eventually("the node is wedged", lambda: staying.members()[wedged.name]["state"] == "wedged", PATIENCE_S)
        newcomer.ask("connect", endpoints=[wedged.endpoint], cluster="test")
        assert newcomer.ask("call", to="echo", body=7) == 7
        for peer in (caller, receiver):
            assert [peer.news("connected")["connected"]["name"] for _ in range(2)] == [wedged.name, staying.name]
            assert peer.ask("call", to="echo", body=7) == 7
        receiver.news("lost")
        with staying.client(PATIENCE_S) as script:
            script.publish("news", 1, delivery="at_least_once")
            assert next_event(receiver, heard) == (1, -1)
        (nodes.folder / "released").touch()
        assert caller.result(blocked) == "released"
