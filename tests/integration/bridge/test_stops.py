"""A stopping bridge passes on every message that it has taken, or counts it."""

import itertools
import json
import logging
import re
import signal
import socket

import pytest
import zmq

from fdn.bridge.large_messages import FrameReleases
from fdn.hosting.processes.ports import free_port
from fdn.testing import ProcessCluster, eventually
from fdn.testing.node_process import first_line
from tests.doubles.kernels import KERNELS, imitate_kernel
from tests.integration.bridge.linking import PATIENCE_S, busy

_numbers = itertools.count()


@pytest.fixture
def stored(link):
    """Return a function that stores events, and returns them with the options of a PULL."""

    def store(count, size):
        name = f"stop{next(_numbers)}"
        sender = link(f"push publish=stored.{name} durable concurrency=64")
        pusher = sender.program()
        events = {b"%d " % number + bytes(size) for number in range(count)}
        for event in events:
            pusher.send(event)
        eventually("all are stored", lambda: sender.socket.sent == count, PATIENCE_S)
        return events, f"subscribe=stored.{name} queue={name} durable"

    return store


@pytest.mark.parametrize(
    ("traits", "pulls", "size", "count"),
    [
        ("ipc", 1, 400, 500),
        ("ipc", 3, 2000, 200),
        ("tcp", 1, 1000, 900),
        ("tcp", 1, 200_000, 30),
        ("tcp curve", 1, 900_000, 8),
        ("tcp curve", 2, 900_000, 14),
        ("ipc curve", 2, 20_000, 40),
    ],
)
def test_a_stop_loses_no_durable_event(link, stored, curve, tmp_path, traits, pulls, size, count):
    events, group = stored(count, size)
    keys, options = curve if "curve" in traits else ("", {})
    line = f"pull bind={f'ipc://{tmp_path}/s' if 'ipc' in traits else free_port()} {group} {keys}"
    first = link(line)
    pullers = [first.program(rcvhwm=2, rcvbuf=65536, **options) for _ in range(pulls)]
    eventually("each PULL has events", lambda: all(it.poll(0) for it in pullers), PATIENCE_S)
    eventually("the PULLs are full", lambda: first.socket.received - first.socket.sent > 4, PATIENCE_S)
    assert first.counts().get("sent", 0) < count
    link(line)
    arrived = set()
    while arrived != events:
        readable = zmq.select(pullers, [], [], PATIENCE_S)[0]
        assert readable, f"{count - len(arrived)} events are lost"
        arrived.update(it.recv() for it in readable)


@pytest.mark.parametrize(("traits", "size", "count"), [("ipc", 100, 1500), ("tcp curve", 20_000, 500)])
def test_a_stalled_durable_pull_leaves_the_events_to_the_other(link, stored, curve, tmp_path, traits, size, count):
    events, group = stored(count, size)
    keys, options = curve if "curve" in traits else ("", {})
    bridge = link(f"pull bind={f'ipc://{tmp_path}/s' if 'ipc' in traits else 0} {group} {keys}")
    quick = bridge.program(**options)
    arrived = [quick.recv()]
    stalled = bridge.program(rcvhwm=1, rcvbuf=65536, **options)
    arrived += [quick.recv() for _ in range(count - 200)]
    while len(arrived) < count:
        arrived.append(zmq.select([stalled, quick], [], [], PATIENCE_S)[0][0].recv())
    assert sorted(arrived) == sorted(events)


def test_a_stalled_durable_pull_stops_no_other_while_the_releases_of_frames_lag(link, stored, monkeypatch, tmp_path):
    def run_one_callback(releases):
        releases._is_woken = False
        if releases._due:
            releases._due.popleft()()
            releases._loop.call_soon(releases._run_callbacks)
        releases._on_released()

    monkeypatch.setattr(FrameReleases, "_run_callbacks", run_one_callback)
    events, group = stored(1500, 100)
    bridge = link(f"pull bind=ipc://{tmp_path}/s {group}")
    quick = bridge.program()
    arrived = {quick.recv() for _ in range(300)}
    bridge.program(rcvhwm=1)
    arrived |= {quick.recv() for _ in range(1000)}
    assert len(arrived & events) == 1300


@pytest.mark.parametrize("ending", ["they read on", "the bridge stops"])
@pytest.mark.parametrize(
    ("traits", "size", "stalls", "limit"), [("ipc", 100, 1, 32), ("tcp", 20_000, 5, 1000), ("tcp curve", 20_000, 1, 10)]
)
def test_stalled_durable_pulls_that_hold_the_whole_window_stop_no_other(
    link, stored, curve, tmp_path, traits, size, stalls, limit, ending
):
    events, group = stored(900, size)
    keys, options = curve if "curve" in traits else ("", {})
    line = f"pull bind={f'ipc://{tmp_path}/s' if 'ipc' in traits else free_port()} {group} {keys} limit={limit}"
    bridge = link(line)
    quick = bridge.program(rcvhwm=10, rcvbuf=65536, **options)
    arrived = [quick.recv()]
    stalled = [bridge.program(rcvhwm=1, rcvbuf=65536, **options) for _ in range(stalls)]
    arrived += [quick.recv() for _ in range(450)]
    if ending == "the bridge stops":
        bridge.counts()
        link(line)
    missing = events - set(arrived)
    while missing:
        arrived.append(zmq.select([*stalled, quick], [], [], PATIENCE_S)[0][0].recv())
        missing.discard(arrived[-1])
    assert ending == "the bridge stops" or len(arrived) == len(events)


@pytest.mark.parametrize("kernel", KERNELS[1:])
def test_a_durable_pull_with_keys_needs_no_counter_of_the_kernel(link, stored, curve, monkeypatch, kernel):
    imitate_kernel(monkeypatch, kernel)
    events, group = stored(400, 100)
    keys, options = curve
    puller = link(f"pull bind=0 {group} {keys}").program(**options)
    while events:
        events.discard(puller.recv())


def test_a_socket_closes_while_another_still_finishes_its_work(link, logged):
    bridge = link("push publish=prompt", "rep serve=lasting", grace_s=PATIENCE_S)
    replier = bridge.program("REP", address=bridge.others[0].address)
    logged("offers lasting")
    caller = link("req call=lasting").program()
    caller.send(b"")
    replier.recv()
    bridge.begin_stop()

    def is_closed():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", int(bridge.socket.address.rpartition(":")[2])))

    eventually("the PUSH's address is closed", is_closed, PATIENCE_S / 2)
    replier.send(b"done")
    assert caller.recv() == b"done"


def numbered(count, size=100):
    return [b"%d " % number + bytes(size) for number in range(count)]


@pytest.fixture(params=["ipc", "tcp"])
def address(request, tmp_path):
    return f"ipc://{tmp_path}/s" if request.param == "ipc" else f"tcp://127.0.0.1:{free_port()}"


def waiting_push(link, address, messages, grace_s):
    """Return a bridge that has read the first of these messages, and whose kernel has the others."""
    bridge = link(f"push bind={address} publish=parked timeout=inf limit=10", grace_s=grace_s)
    with zmq.Context() as context, context.socket(zmq.PUSH) as pusher:
        pusher.linger = PATIENCE_S * 1000
        pusher.connect(address)
        for message in messages:
            pusher.send(message)
    eventually("the bridge reads", lambda: bridge.socket.received, PATIENCE_S)
    return bridge


def test_a_stop_passes_on_the_backlog_of_a_push(link, address):
    bridge = waiting_push(link, address, messages := numbered(700), PATIENCE_S)
    bridge.begin_stop()
    puller = link("pull subscribe=parked queue=q").program()
    assert [puller.recv() for _ in messages] == messages
    assert bridge.counts() == {"received": 700, "sent": 700}


def test_a_stop_logs_the_exact_backlog_that_its_time_limit_leaves(link, address, caplog):
    bridge = waiting_push(link, address, numbered(700), 0.1)
    assert bridge.counts() == {"received": 700, "dropped": 700}
    assert sum(map(int, re.findall(r"dropped (\d+) message\(s\) for 'push", caplog.text))) == 700


def test_a_silent_connection_does_not_hold_a_stop_up(link):
    bridge = link("push publish=silent", grace_s=10 * PATIENCE_S)
    with socket.create_connection(("127.0.0.1", int(bridge.socket.address.rpartition(":")[2]))):
        eventually("it is accepted", lambda: bridge.socket.connections, PATIENCE_S)
        bridge.begin_stop()
        bridge._running.result(PATIENCE_S)


def test_busy_reqs_keep_their_next_requests_for_the_next_bridge(link, client, caplog):
    """A REQ's own libzmq may be preempted between its reply and the end of file. The bridge warns of that rare loss."""
    line = f"req bind={free_port()} call=steady"
    callers, clean_stops = [], 0
    with client.serve("steady", lambda it: it):
        for _ in range(10):
            bridge = link(line, grace_s=PATIENCE_S)
            while len(callers) < 4:
                callers.append(bridge.program())
                callers[-1].send(b"")
            for caller in callers * 20:
                assert caller.recv() == b""
                caller.send(b"")
            if clean_stops == 3:
                return
            caplog.clear()
            bridge.begin_stop()
            while not bridge._running.done():
                for caller in zmq.select(callers, [], [], 0.01)[0]:
                    assert caller.recv() == b""
                    caller.send(b"")
            if "may be lost, unread" in caplog.text:
                while callers:
                    callers.pop().close(0)
            else:
                assert bridge.counts().keys() == {"received", "sent"}
                clean_stops += 1
    pytest.fail("most stops have lost a request")


def test_a_stop_answers_every_request_of_a_dealer(link, client, address):
    with client.serve("echo", lambda it: it):
        bridge = link(f"dealer bind={address} call=echo concurrency=2", grace_s=PATIENCE_S)
        dealer = bridge.program()
        for request in (requests := numbered(900)):
            dealer.send(request)
        eventually("all are read", lambda: bridge.socket.received == len(requests), PATIENCE_S)
        bridge.begin_stop()
        assert [dealer.recv() for _ in requests] == requests
        assert bridge.counts() == {"received": 900, "sent": 900}


@pytest.mark.parametrize("line", ["sub subscribe=flight topic=none", "pull subscribe=flight queue=q"])
def test_a_stop_delivers_the_events_that_are_under_way(link, logged, client, address, line):
    bridge = link(f"{line} bind={address} limit=5000", grace_s=PATIENCE_S)
    reader = bridge.program(rcvhwm=1, **{"subscribe": b""} if line.startswith("sub") else {})
    logged("has subscribed" if line.startswith("sub") else "has joined")
    with busy(bridge):
        for event in (events := numbered(3000)):
            client.publish("flight", event)
        client.flush()
        bridge.begin_stop()
    assert [reader.recv() for _ in events] == events
    assert bridge.counts() == {"received": 3000, "sent": 3000}


def test_a_stop_waits_until_an_ipc_program_has_read_its_last_events(link, logged, client, tmp_path):
    bridge = link(f"pull bind=ipc://{tmp_path}/s subscribe=unhurried queue=q", grace_s=PATIENCE_S)
    puller = bridge.program(rcvhwm=1)
    logged("has joined")
    for event in (events := numbered(20, 1000)):
        client.publish("unhurried", event)
    eventually("the kernel has all", lambda: bridge.socket.sent == len(events), PATIENCE_S)
    bridge.begin_stop()
    eventually("libzmq has closed", lambda: bridge.socket._context.closed, PATIENCE_S)
    assert [puller.recv() for _ in events] == events


def test_a_second_signal_ends_a_stopping_bridge_at_once(client, context):
    with ProcessCluster() as cluster:
        line = "bind=0 publish=unwanted timeout=inf"
        words = "bridge", "--json", "--join", client.endpoint, "--timeout", "1h", "--push", line
        bridge = cluster.spawn(*words, environment={"FDN_CLUSTER": client.cluster})
        address = json.loads(first_line(bridge, PATIENCE_S))["sockets"][0]["socket"].split()[1]
        with context.socket(zmq.PUSH) as pusher, pusher.get_monitor_socket(zmq.EVENT_DISCONNECTED) as hang_ups:
            pusher.immediate = True
            pusher.linger = 0
            pusher.connect(address)
            pusher.send(b"waits for a receiver")
            bridge.send_signal(signal.SIGINT)
            assert hang_ups.poll(PATIENCE_S * 1000)
            pusher.disable_monitor()
        bridge.send_signal(signal.SIGINT)
        assert bridge.wait(PATIENCE_S) == -signal.SIGINT


def test_sighup_stops_a_bridge_in_order(client):
    inherited = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under `nohup`
    try:
        with ProcessCluster() as cluster:
            words = "bridge", "--json", "--join", client.endpoint, "--req", "bind=0"
            bridge = cluster.spawn(*words, environment={"FDN_CLUSTER": client.cluster})
            first_line(bridge, PATIENCE_S)
            bridge.send_signal(signal.SIGHUP)
            assert bridge.wait(PATIENCE_S) == 0
    finally:
        signal.signal(signal.SIGHUP, inherited)


def test_a_stop_gives_a_rep_its_waiting_casts(link, logged, client):
    bridge = link("rep serve=winding concurrency=1", grace_s=PATIENCE_S)
    replier = bridge.program()
    logged("offers winding")
    for cast in (casts := numbered(200)):
        client.cast("winding", cast)
    client.ping()
    bridge.begin_stop()
    eventually("the bridge stops", lambda: bridge.socket.is_stopping, PATIENCE_S)
    arrived = []
    for _ in casts:
        arrived.append(replier.recv())
        replier.send(b"done")
    assert arrived == casts
    assert bridge.counts() == {"received": 200, "sent": 200}


def test_a_stop_logs_the_backlog_of_a_stalled_pull_once(link, logged, client, caplog):
    caplog.set_level(logging.INFO, "fdn")
    bridge = link("pull subscribe=stalled queue=q limit=2", grace_s=0.5)
    bridge.program(rcvhwm=1, rcvbuf=4096)
    logged("has joined")
    for event in numbered(100, 200_000):
        client.publish("stalled", event)
    client.flush()
    counts = bridge.counts()
    assert counts["dropped"] > 0
    assert sum(map(int, re.findall(r"dropped (\d+) \w+\(s\) for", caplog.text))) == counts["dropped"]


@pytest.mark.parametrize("size", [10, 3000], ids=["small", "watched"])
def test_the_log_names_the_acknowledged_events_that_a_leaving_pull_may_not_have_read(
    link, logged, client, caplog, size
):
    subject = f"stored.unread{size}"
    bridge = link(f"pull subscribe={subject} queue=unread{size} durable=true")
    for departures in (1, 2):
        worker = bridge.program()
        logged("has joined", departures)
        for _ in range(3):
            client.publish(subject, bytes(size))
        eventually("all are acknowledged", lambda: bridge.socket.sent == 3 * departures, PATIENCE_S)  # noqa: B023
        worker.close()
        logged("may be unread", departures)
        logged("has left the group", departures)
    sequences = [it.sequence for it in client.replay(subject)]
    spans = re.findall(r"sequences (\d+) to (\d+) of the stream stored", caplog.text)
    assert [int(it) for span in spans for it in span] == [sequences[it] for it in (0, 2, 3, 5)]
    assert f"fdn stream replay {subject} --from-sequence {sequences[3]}" in caplog.text


def test_a_durable_pull_that_leaves_without_an_event_causes_no_warning(link, logged, caplog):
    bridge = link("pull subscribe=stored.idle queue=idle durable=true")
    worker = bridge.program()
    logged("has joined")
    worker.close()
    logged("has left the group")
    bridge.close()
    assert "be unread" not in caplog.text
