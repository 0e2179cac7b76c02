"""A stopping bridge passes on every message that it has taken, or counts it."""

import json
import logging
import re
import signal
import socket

import pytest
import zmq

from fdn.hosting.processes.ports import free_port
from fdn.testing import ProcessCluster, eventually
from fdn.testing.node_process import first_line
from tests.integration.bridge.linking import PATIENCE_S, busy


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


@pytest.mark.parametrize("ending", ["the PULL reads on", "the bridge stops"])
def test_an_at_least_once_event_is_acknowledged_only_in_the_queue_of_its_pull(link, logged, client, ending):
    subject = f"sure.{ending.split()[-1]}"
    bridge = link(f"pull subscribe={subject} queue=q limit=2", grace_s=0.5)
    puller = bridge.program(rcvhwm=1, rcvbuf=4096)
    logged("has joined")
    for event in (events := numbered(60, 200_000)):
        client.publish(subject, event, delivery="at_least_once")
    eventually("the PULL is full", lambda: bridge.socket.received and not bridge.socket.is_writable, PATIENCE_S)
    other = link(f"pull subscribe={subject} queue=q").program()
    logged("has joined", 2)
    if ending == "the PULL reads on":
        assert [puller.recv() for _ in events] == events
        assert bridge.counts() == {"received": 60, "sent": 60}
    else:
        counts = bridge.counts()
        rest = events[counts.get("sent", 0) + counts.get("unknown", 0) :]
        assert rest
        assert [other.recv() for _ in rest] == rest


def test_an_at_least_once_event_without_frames_fails(link, logged, client, caplog):
    puller = link("pull subscribe=formless queue=q body=json").program()
    logged("has joined")
    client.publish("formless", {None: 1}, delivery="at_least_once")
    client.publish("formless", 2, delivery="at_least_once")
    assert puller.recv() == b"2"
    logged("of formless has failed")
    caplog.clear()
