"""A client fits the process around it: it is freed, survives a fork, waits for its node, and logs safely."""

import asyncio
import gc
import logging
import os
import queue
import subprocess
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

import fdn.sync
from tests.unit.fdn.client.fake_node import (
    BYE,
    CALL,
    CAST,
    CREDIT,
    ERROR,
    EVENT,
    HELLO,
    REFUSED,
    REPLY,
    UNSUBSCRIBE,
    FakeNode,
)

pytestmark = pytest.mark.timeout(60)
LEAVING = [REFUSED, "", 0, 0, None, {"code": "leaving", "reason": "not yet"}]


def collect_until_goodbye(node):
    """Collect repeatedly, because a client's own thread or loop refers to it for moments."""
    while BYE not in node.kinds("coordination"):
        gc.collect()
        with node.said:
            node.said.wait(0.1)


@pytest.mark.parametrize("is_in_cycle", [False, True])
def test_a_dropped_blocking_client_sends_its_messages_and_says_goodbye(node, is_in_cycle):
    client = fdn.sync.Client(node.endpoint, timeout=20)
    for number in range(50):
        client.cast("x", number)
    thread = client._io_thread._thread
    client.cycle = client if is_in_cycle else None
    del client
    collect_until_goodbye(node)
    assert [cast[5] for cast in node.said_by_client("data", CAST)] == list(range(50))
    thread.join()


@pytest.mark.parametrize("ends_loop", [False, True])
def test_a_dropped_asyncio_client_sends_its_messages_and_says_goodbye(node, ends_loop):
    async def main():
        client = fdn.Client(node.endpoint, timeout=20)
        for number in range(50):
            await client.cast("x", number)
        del client
        if not ends_loop:
            await asyncio.to_thread(collect_until_goodbye, node)

    asyncio.run(main())
    collect_until_goodbye(node)
    assert [cast[5] for cast in node.said_by_client("data", CAST)] == list(range(50))


def test_a_dropped_client_lives_as_long_as_its_service(node):
    service = weakref.ref(fdn.sync.Client(node.endpoint, timeout=20).serve("x", lambda: 5))
    gc.collect()
    node.say("data", [CALL, "x", 1, 0, None, None])
    assert node.hears("data", REPLY)[5] == 5
    service().withdraw()
    collect_until_goodbye(node)


def test_a_dropped_client_keeps_its_unsent_messages():
    node = FakeNode(credit=(1, 10**6))
    try:
        client = fdn.sync.Client(node.endpoint, timeout=20)
        client.cast("x", 1)
        client.cast("x", 2)
        del client
        gc.collect()
        node.say("data", [CREDIT, "", 0, 0, None, [node.hears("data", HELLO)[5]["epoch"], 100, 10**6]])
        assert node.hears("data", CAST, 2)[5] == 2
        collect_until_goodbye(node)
    finally:
        node.close()


@pytest.mark.parametrize("kind", [fdn.Client, fdn.sync.Client])
def test_a_client_that_has_never_connected_gets_a_new_id_in_each_forked_child(node, kind):
    client = kind(node.endpoint, timeout=20)
    for _ in range(2):
        if (child := os.fork()) == 0:
            reply = 1
            try:
                reply = asyncio.run(client.call("x", 0)) if kind is fdn.Client else client.call("x", 0)
            finally:
                os._exit(reply)
        assert os.waitpid(child, 0)[1] == 0
    assert len({client.id, *(hello[5]["identity"]["node"] for hello in node.said_by_client("data", HELLO))}) == 3


def test_connect_dials_again_only_while_it_may_wait(node):
    refusals = [LEAVING] * 3
    node.greet = lambda hello: refusals.pop() if refusals else node.mark_alive(hello)
    client = fdn.sync.Client(node.endpoint, timeout=20)
    with pytest.raises(fdn.Unreachable, match="not yet"):
        client.connect()
    client.connect(wait="50s")
    client.close()


@pytest.mark.parametrize(("code", "wait", "error"), [("leaving", 0.1, fdn.Unreachable), ("denied", 600, fdn.Denied)])
def test_connect_stops_waiting_at_its_limit_or_at_a_lasting_refusal(node, code, wait, error):
    async def main():
        client = fdn.Client(node.endpoint, timeout=20)
        with pytest.raises(error, match="because"):
            await client.connect(wait=wait)
        await client.close()

    node.greet = lambda hello: [REFUSED, "", 0, 0, None, {"code": code, "reason": "because"}]
    asyncio.run(main())


def test_a_bridge_waits_for_its_node(node):
    refusals = [LEAVING] * 3
    node.greet = lambda hello: refusals.pop() if refusals else node.mark_alive(hello)
    words = ["bridge", "--join", node.endpoint, "--timeout", "40s", "--tunnel", "bind=0 call=x"]
    with subprocess.Popen([sys.executable, "-m", "fdn", *words], stderr=subprocess.PIPE, text=True) as bridge:
        try:
            assert any("runs at" in line for line in bridge.stderr)
        finally:
            bridge.kill()


@pytest.fixture
def on_log(caplog):
    handler = logging.Handler()
    caplog.set_level(logging.INFO, "fdn.client")
    logging.getLogger("fdn.client").addHandler(handler)
    yield lambda emit: setattr(handler, "emit", emit)
    logging.getLogger("fdn.client").removeHandler(handler)


def test_a_handler_of_the_clients_own_log_may_call_and_publish(node, on_log):
    with fdn.sync.Client(node.endpoint, timeout=20) as client:
        on_log(lambda record: client.publish("log", client.call("echo", record.getMessage())))
        client.ping()
        node.say("data", [ERROR, "", 0, 0, None, {"message": "no"}])
        assert "did not take a message" in node.hears("events", EVENT)[5]


def test_the_line_about_a_failed_dial_causes_no_further_dial(node, on_log):
    client, lines = fdn.sync.Client(node.endpoint, timeout=20), queue.SimpleQueue()
    on_log(lambda record: lines.put(client.publish("log", record.getMessage())))
    node.greet = lambda hello: LEAVING
    with pytest.raises(fdn.Unreachable):
        client.connect()
    lines.get(timeout=20)
    client.close()
    assert node.kinds("coordination") == [HELLO]


def test_deferred_messages_have_a_limit_and_their_failures_are_logged(node, on_log, monkeypatch):
    def interrupt():
        client.publish("no subject!*.")
        client.publish("valid")
        with pytest.raises(fdn.Overloaded):
            client.publish("valid")

    monkeypatch.setattr("fdn.sync.deferred_sends._MESSAGES_MAX", 2)
    lines = queue.SimpleQueue()
    on_log(lambda record: (client.publish("log"), lines.put(record.getMessage())))
    with fdn.sync.Client(node.endpoint, timeout=20) as client:
        client._run_now(interrupt)
        assert lines.get(timeout=20).startswith("dropped 1 event(s) for 'no subject")
    assert [event[1] for event in node.said_by_client("events", EVENT)] == ["valid"]


@pytest.mark.parametrize("closed", ["client", "subscription"])
@pytest.mark.parametrize("drained", ["client", "subscription"])
def test_a_close_ends_the_drain_of_a_blocking_client_without_an_error(node, short_drain, drained, closed):
    node.ends_drains = False
    with ThreadPoolExecutor(1) as pool, fdn.sync.Client(node.endpoint, timeout=20) as client:
        objects = {"client": client, "subscription": client.subscribe("a", print)}
        draining = pool.submit(objects[drained].drain)
        node.hears("events", UNSUBSCRIBE)
        objects[closed].close()
        assert draining.result(20) is None


PATCHED_AFTER_FORK = """
import os, sys, threading, fdn.sync

client = fdn.sync.Client(sys.argv[1], timeout=20)
if not os.fork():
    threading.RLock = threading._PyRLock  # as a gevent worker does
    client.connect()
    print(type(client._lock) is threading._PyRLock, flush=True)
    client.close()
    os._exit(0)
os.wait()
"""


def test_a_child_that_patches_threading_after_its_fork_gets_the_patched_locks(node):
    ran = subprocess.run([sys.executable, "-c", PATCHED_AFTER_FORK, node.endpoint], capture_output=True, check=True)
    assert ran.stdout == b"True\n"


READS_AND_EXITS = {
    "blocking": """
client = fdn.sync.Client(sys.argv[1], timeout=20)
events = client.subscribe("orders", durable="cron")
events.next(20)
events.mark_handled()
""",
    "asyncio": """
async def main():
    events = await fdn.Client(sys.argv[1], timeout=20).subscribe("orders", durable="cron")
    await events.next(20)
    events.mark_handled()
    return events
events = asyncio.run(main())
""",
}


@pytest.mark.parametrize("kind", READS_AND_EXITS)
def test_an_exit_without_close_reports_the_last_event_and_leaves_the_durable_group(kind, tmp_path):
    with fdn.sync.Node(bind="tcp://127.0.0.1:0", data_dir=str(tmp_path)) as member:
        member.streams.create("orders", "orders")
        member.publish("orders", 1)
        program = f"import asyncio, sys, fdn.sync\n{READS_AND_EXITS[kind]}"
        ran = subprocess.run([sys.executable, "-c", program, member.endpoint], capture_output=True, check=True)
        with fdn.sync.Client(member.endpoint, timeout=20) as client:
            (group,) = client.call("fdn.stream.groups", {"stream": "orders"}, channel="coordination")
        assert (ran.stderr, group["consumers"], group["handled"]) == (b"", [], 1)
