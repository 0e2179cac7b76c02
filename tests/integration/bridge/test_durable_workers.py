"""A plain REP reads a durable group, and only its reply acknowledges an event."""

import contextlib
import itertools
import json
import subprocess
import sys

import pytest
import zmq

import fdn
from fdn.bridge.options import parse_socket
from fdn.hosting.processes.ports import free_port
from fdn.services.streams.consumers.requests import ListDeadLetters
from fdn.testing import ProcessCluster, eventually
from fdn.testing.node_process import first_line
from tests.integration.bridge.linking import PATIENCE_S

# Prints each event, and replies after a line on its input.
WORKER = """
import sys, zmq
socket = zmq.Context().socket(zmq.REP)
getattr(socket, sys.argv[1])(sys.argv[2])
while True:
    print(socket.recv_string(), flush=True)
    input()
    socket.send(b"")
"""
_numbers = itertools.count()


class Group:
    """A durable group with a subject of its own."""

    def __init__(self, client):
        self._client = client
        self.name = f"workers{next(_numbers)}"
        self.subject = f"stored.{self.name}"
        self.options = f"subscribe={self.subject} queue={self.name} durable=true"

    def publish(self, *payloads, **options):
        for payload in payloads:
            self._client.publish(self.subject, payload, durable=True, **options)

    def dead_letters(self):
        request = ListDeadLetters("stored", self.name)
        letters = self._client.call(request.NAME, request.to_payload(), channel="coordination")["letters"]
        dead = {it["sequence"] for it in letters}
        return [it.payload for it in self._client.replay(self.subject) if it.sequence in dead]

    def assert_finished(self):
        """Check that the next event of the group is a new one."""
        self.publish("last")
        with self._client.subscribe(self.subject, durable=self.name) as events:
            assert events.next(PATIENCE_S).payload == "last"


@pytest.fixture
def group(client):
    return Group(client)


@pytest.fixture
def start_worker():
    with contextlib.ExitStack() as stack:

        def start(address, verb="connect"):
            words = sys.executable, "-c", WORKER, verb, address
            worker = stack.enter_context(
                subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
            )
            stack.callback(worker.kill)
            return worker

        yield start


def begun(worker):
    return first_line(worker, 2 * PATIENCE_S).strip()


def finished(worker):
    event = begun(worker)
    worker.stdin.write("\n")
    return event


def answer(program, reply=b""):
    event = program.recv()
    program.send(reply)
    return event


def test_a_durable_pull_is_refused_with_a_remedy_that_works():
    options = "bind=5555 subscribe=orders.> queue=billing durable=true topic=word timeout=1m"
    with pytest.raises(fdn.ConfigError, match=r"a PULL cannot acknowledge.*write rep in place of pull"):
        parse_socket(f"pull {options}", "here")
    assert parse_socket(f"rep {options}", "here").durable
    assert not parse_socket("pull bind=5555 subscribe=orders.> queue=billing durable=false", "here").durable


@pytest.mark.parametrize("options", ["queue=billing", "durable=true"])
def test_a_rep_subscribes_only_in_a_durable_group(options):
    with pytest.raises(fdn.ConfigError, match="needs queue=GROUP durable=true"):
        parse_socket(f"rep bind=5555 subscribe=orders {options}", "here")


@pytest.mark.parametrize("reply", [b"", b"ok", b'{"done": true}'])
def test_any_reply_acknowledges(link, group, reply):
    group.publish(1, 2)
    bridge = link(f"rep {group.options} body=json")
    worker = bridge.program()
    assert [answer(worker, reply), answer(worker, reply)] == [b"1", b"2"]
    assert bridge.counts() == {"received": 2, "sent": 2}
    group.assert_finished()


@pytest.mark.parametrize(
    ("body", "error"),
    [("raw", b"fdn.error remote no stock"), ("raw", b"fdn.error unreachable db"), ("json", b'{"fdn.error": "remote"}')],
)
def test_an_error_reply_uses_a_retry_and_holds_up_its_key(link, caplog, group, body, error):
    group.publish(1, 2, key="k")
    bridge = link(f"rep {group.options} body={body} retries=1 concurrency=4")
    worker = bridge.program()
    assert [answer(worker, error), answer(worker, error), answer(worker)] == [b"1", b"1", b"2"]
    assert group.dead_letters() == [1]
    assert bridge.counts() == {"received": 3, "sent": 1, "refused": 2}
    assert f"failed in group {group.name}" in caplog.text
    caplog.clear()


@pytest.mark.parametrize(("side", "verb"), [("bind", "connect"), ("connect", "bind")])
def test_the_event_of_a_killed_worker_comes_again_and_uses_no_retry(link, group, start_worker, side, verb):
    group.publish("a", "b", "c", key="k")
    address = f"tcp://127.0.0.1:{free_port()}"
    link(f"rep {side}={address} {group.options} retries=0 concurrency=4")
    first = start_worker(address, verb)
    assert [finished(first), begun(first)] == ["a", "b"]
    first.kill()
    first.wait()
    second = start_worker(address, verb)
    assert [finished(second), finished(second)] == ["b", "c"]
    assert group.dead_letters() == []


def test_events_wait_in_the_stream_while_no_worker_is_connected(link, logged, group):
    bridge = link(f"rep {group.options} retries=0")
    worker = bridge.program()
    logged("has joined")
    worker.close()
    logged("has left the group")
    group.publish("a", "b")
    worker = bridge.program()
    assert [answer(worker), answer(worker)] == [b"a", b"b"]
    assert bridge.counts() == {"received": 2, "sent": 2}


def test_an_event_that_kills_each_worker_becomes_the_only_dead_letter(link, group):
    group.publish("poison", "a", "b")
    bridge = link(f"rep {group.options} retries=0 concurrency=4")
    worker = bridge.program()
    handled = set()
    while len(handled) < 2 or not group.dead_letters():
        if not worker.poll(100):
            continue
        if (event := worker.recv()) == b"poison":
            worker.close(0)
            worker = bridge.program()
        else:
            handled.add(event)
            worker.send(b"")
    assert group.dead_letters() == ["poison"]


def test_a_worker_that_never_replies_loses_its_event_to_another(link, group):
    group.publish("a")
    assert link(f"rep {group.options} timeout=0.2 retries=0").program(reconnect_ivl=-1).recv() == b"a"
    assert answer(link(f"rep {group.options}").program()) == b"a"


def test_a_stop_waits_for_a_reply_and_gives_the_other_events_back(link, group):
    group.publish("a", "b", "c")
    options = f"rep {group.options} retries=0 concurrency=2"
    first = link(options, grace_s=2)
    worker = first.program()
    assert worker.recv() == b"a"
    eventually("two events are open", lambda: first.socket.received == 2, PATIENCE_S)
    first.begin_stop()
    eventually("the bridge stops", lambda: first.socket.is_stopping, PATIENCE_S)
    worker.send(b"")
    assert first.counts()["sent"] == 1
    worker = link(options).program()
    assert [answer(worker), answer(worker)] == [b"b", b"c"]


def test_the_event_of_a_killed_bridge_comes_again(client, group, start_worker):
    group.publish("a", "b", key="k")
    address = f"tcp://127.0.0.1:{free_port()}"
    worker = start_worker(address)
    words = "bridge", "--json", "--join", client.endpoint, "--rep", f"bind={address} {group.options} retries=0"
    with ProcessCluster() as cluster:
        first = cluster.spawn(*words, environment={"FDN_CLUSTER": client.cluster})
        assert begun(worker) == "a"
        first.kill()
        first.wait()
        assert json.loads(first_line(cluster.spawn(*words, environment={"FDN_CLUSTER": client.cluster}), PATIENCE_S))
        worker.stdin.write("\n")  # a reply for the dead bridge
        assert [finished(worker), finished(worker)] == ["a", "b"]


@pytest.mark.parametrize("sockets", [1, 3])
def test_workers_share_a_group_and_keys_keep_their_order(link, logged, group, sockets):
    bridges = [link(f"rep {group.options} concurrency=3 body=json") for _ in range(sockets)]
    workers = [bridges[number % sockets].program() for number in range(3)]
    eventually("all are connected", lambda: sum(len(it.socket.connections) for it in bridges) == 3, PATIENCE_S)
    logged("has joined", sockets)
    for number in range(120):
        group.publish(number, key=str(number % 12))
    handled = []
    busy = set()
    while len(handled) < 120:
        ready = zmq.select(workers, [], [], PATIENCE_S)[0]
        assert ready
        running = [it.recv_json() for it in ready]
        assert len({it % 12 for it in running}) == len(running)
        handled += running
        busy.update(ready)
        for worker in ready:
            worker.send(b"")
    assert sorted(handled, key=lambda it: it % 12) == sorted(range(120), key=lambda it: it % 12)
    assert len(busy) == 3


def test_a_slow_worker_keeps_its_event_and_delays_no_other_socket(link, group):
    group.publish("slow")
    slow_bridge = link(f"rep {group.options} retries=0")
    slow = slow_bridge.program()
    assert slow.recv() == b"slow"
    quick_bridge = link(f"rep {group.options}")
    quick = quick_bridge.program()
    group.publish(*range(20))
    assert sorted(int(answer(quick)) for _ in range(20)) == [*range(20)]
    assert not quick.poll(2000)
    slow.send(b"")
    assert (slow_bridge.counts()["sent"], quick_bridge.counts()["sent"]) == (1, 20)
    group.assert_finished()
