"""The TypeScript package and the C library lose nothing at an orderly stop: their own, or that of their node.

`programs/stops.*` takes ROLE NAME SIZE COUNT PAUSE_MS TIMEOUT_MS ENDPOINT... It prints the number of each message
that it has sent or handled. A sender with the count 0, and each receiver, go on until they read `close` or `drain`.
"""

import asyncio
import contextlib
import functools
import itertools
import re
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import fdn.sync
from fdn.hosting.processes.launcher import launch
from fdn.testing import ProcessCluster, eventually
from tests.interop.conformance import APP
from tests.interop.peers import C_FLAGS, HERE, PATIENCE_S, PATIENT, build, c_objects

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SENDERS = ("cast", "publish", "call")
RECEIVERS = ("subscribe", "group", "serve", "work", "consume")


class Run:
    """One running program."""

    def __init__(self, command, folder: Path, role: str, name: str) -> None:
        self.role = role
        self.name = name
        self._output = folder / f"{name}.out"
        self._errors = folder / f"{name}.errors"
        with self._output.open("w") as output, self._errors.open("w") as errors:
            self.process = launch(command, stdin=subprocess.PIPE, stdout=output, stderr=errors, bufsize=0)
        eventually(f"{name} is ready", lambda: "ready" in self._output.read_text(), PATIENCE_S)

    @property
    def numbers(self) -> list[int]:
        return [int(line) for line in re.findall(r"^(\d+)\n", self._output.read_text(), re.MULTILINE)]

    def has_moved(self) -> bool:
        return "moved" in self._output.read_text()

    @property
    def errors(self) -> str:
        return self._errors.read_text(errors="replace")

    def stop(self, how: str = "close") -> None:
        self.process.communicate(f"{how}\n".encode(), 2 * PATIENCE_S)
        assert self.process.wait() == 0, self.errors


def dropped(log: str, name: str) -> int:
    return sum(map(int, re.findall(rf"dropped (\d+) \w+\(s\) for '{name}'", log)))


@pytest.fixture(scope="module", params=["typescript", "c"])
def program(request, prepared, tmp_path_factory):
    peer = prepared(request.param)
    if request.param == "typescript":
        return ("node", HERE / "programs/stops.mjs", Path(peer[-1]).parent / "node_modules/fdn-client/dist/index.js")
    binary = tmp_path_factory.mktemp("stops") / "stops"
    objects = c_objects(Path(peer[0]).parent)
    build("cc", *C_FLAGS, f"-I{HERE / 'c'}", "-o", binary, HERE / "programs/stops.c", *objects, "-lzmq")
    return (binary,)


@pytest.fixture
def run(program, tmp_path):
    with contextlib.ExitStack() as stack:

        def run(role, node, *, size=10, count=0, pause_ms=0, timeout_ms=60_000, name=None):
            name = name or role
            numbers = map(str, (size, count, pause_ms, timeout_ms))
            started = Run([*program, role, name, *numbers, node.endpoint], tmp_path, role, name)
            stack.callback(started.process.close)
            return started

        yield run


@pytest.fixture
def cluster():
    with ProcessCluster(environment=PATIENT, faults=True) as cluster:  # the proxy keeps a node's address
        yield cluster


def listen(script, role, pause=lambda: None) -> list[int]:
    """Receive what the program with a sender's role sends."""
    heard = []

    def take(message):
        pause()
        heard.append(message[0])

    if role == "publish":
        script.subscribe(role, lambda event: take(event.payload))
    else:
        script.serve(role, take, concurrency=1)
    return heard


def send(script, role, number) -> None:
    """Send to the program with a receiver's role."""
    message = [number, b""]
    if role == "serve":
        (script.cast if number % 10 else script.call)(role, message)
    elif role == "work":
        script.submit(role, message=message)
    else:
        script.publish(role, message, durable=role == "consume")


@contextlib.contextmanager
def traffic(script, receivers) -> Iterator[Callable[[], list[int]]]:
    """Send to each receiver until the block ends. Yield a function that returns the live list of the sent numbers."""
    sent, failures, has_ended = [], [], threading.Event()

    def send_all():
        try:
            for number in itertools.takewhile(lambda _: not has_ended.wait(0.002), itertools.count()):
                for receiver in receivers:
                    send(script, receiver.role, number)
                sent.append(number)
        except Exception as error:
            failures.append(error)

    def numbers():
        if failures:
            pytest.fail(f"the script has failed: {failures}")
        return sent

    thread = threading.Thread(target=send_all)
    thread.start()
    try:
        yield numbers
    finally:
        has_ended.set()
        thread.join()
    numbers()


def goes_on(*counted) -> None:
    before = [len(numbers()) for numbers in counted]
    grown = lambda: all(len(numbers()) > count + 20 for numbers, count in zip(counted, before, strict=True))  # noqa: E731
    eventually("the traffic goes on", grown, PATIENCE_S)


# -- the program stops


@pytest.mark.long
@pytest.mark.parametrize(("role", "size", "count"), [("cast", 100, 20_000), ("publish", 6_000_000, 1)])
def test_a_close_outlasts_its_timeout_on_a_slow_link(run, cluster, role, size, count):
    [node] = cluster.start(1)
    with node.client(PATIENCE_S) as script:
        heard = listen(script, role)
        cluster._change("", node.name, bytes_per_s=500_000 if size > 100 else 2_000_000)
        sender = run(role, node, size=size, count=count, timeout_ms=2000)
        sender.stop()
        assert sender.errors == ""
        cluster.heal()
        eventually("every message arrives", lambda: heard == [*range(count)], PATIENCE_S)


@pytest.mark.long(keep_one_in=5)
@pytest.mark.parametrize("role", ["subscribe", "group", "serve"])
@pytest.mark.parametrize("how", ["drain", "close"])
def test_a_backlog_is_handled_by_a_drain_and_counted_by_a_close(run, cluster, role, how):
    count = 3000
    [node] = cluster.start(1)
    receiver = run(role, node, pause_ms=1)
    with node.client(PATIENCE_S) as script:
        for number in range(count):
            (script.cast if role == "serve" else script.publish)(role, [number, b""])
        script.flush()
    receiver.stop(how)
    node.stop()
    handled = receiver.numbers
    assert handled == [*range(len(handled))]
    if how == "drain":
        assert (len(handled), receiver.errors) == (count, "")
    else:
        assert len(handled) + dropped(receiver.errors + node.log, role) == count, receiver.errors


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("role", ["group", "serve"])
def test_casts_and_at_least_once_events_wait_for_a_slow_program(run, cluster, role):
    count = 6000  # more than the queue of a TypeScript subscription holds
    [node] = cluster.start(1)
    receiver = run(role, node, pause_ms=1)

    async def send_burst():
        async with fdn.Client(node.endpoint, cluster="test", timeout=PATIENCE_S) as client:
            send = client.cast if role == "serve" else functools.partial(client.publish, delivery="at_least_once")
            await asyncio.gather(*(send(role, [number, b""]) for number in range(count)))

    asyncio.run(send_burst())
    eventually("every message is handled", lambda: len(receiver.numbers) == count, 4 * PATIENCE_S)
    receiver.stop()


@pytest.mark.long
def test_a_close_counts_the_messages_that_a_frozen_node_has_not_taken(run):
    with ProcessCluster(environment={"FDN_DATA__CREDIT_MESSAGES": "64"}) as cluster:
        [node] = cluster.start(1)
        with node.client(PATIENCE_S) as script:
            heard = listen(script, "cast")
            sender = run("cast", node, pause_ms=2)
            goes_on(lambda: heard)
            node.pause()
            for _ in range(6):
                goes_on(lambda: sender.numbers)
            sender.stop()
            unconfirmed = sum(map(int, re.findall(r"(\d+) casts .*may not have arrived", sender.errors)))
            transmitted = len(sender.numbers) - dropped(sender.errors, "cast")
            assert transmitted - unconfirmed <= len(heard) <= transmitted < len(sender.numbers)
            node.resume()


# -- the node stops


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("role", ["publish", "cast"])
def test_a_sender_loses_nothing_when_the_only_node_restarts(run, cluster, role):
    [node] = cluster.start(1, app=APP)
    (journal := cluster.folder / "journal").touch()

    def heard():
        return [*map(int, journal.read_text().split())]

    sender = run(role, node, pause_ms=2, name="journal")
    goes_on(heard)
    node.restart()
    goes_on(heard)
    sender.stop()
    node.stop()
    assert sender.errors == ""
    assert heard() == sender.numbers, node.log


@pytest.mark.long
def test_senders_lose_nothing_when_their_node_restarts(run, cluster):
    nodes = cluster.start(2)
    has_begun, is_stopping = threading.Event(), threading.Event()

    def long(message):
        has_begun.set()
        is_stopping.wait(PATIENCE_S)
        eventually("the call outlasts the move", caller.has_moved, PATIENCE_S)

    with nodes[-1].client(PATIENCE_S) as script:
        heard = {role: listen(script, role) for role in SENDERS}
        script.serve("long", long)
        senders = [run(role, nodes[0], pause_ms=2) for role in SENDERS]
        caller = run("call", nodes[0], count=1, name="long")
        assert has_begun.wait(PATIENCE_S)
        goes_on(*(lambda numbers=numbers: numbers for numbers in heard.values()))
        is_stopping.set()
        nodes[0].restart()
        goes_on(*(lambda numbers=numbers: numbers for numbers in heard.values()))
        for sender in (*senders, caller):
            sender.stop()
            assert sender.errors == ""
        for sender in senders:
            eventually("the last message arrives", lambda it=sender: heard[it.role][-1:] == it.numbers[-1:], PATIENCE_S)
            assert heard[sender.role] == sender.numbers, sender.role


def have_handled(receivers, sent) -> None:
    for receiver in receivers:
        eventually("the last message arrives", lambda it=receiver: sent[-1] in it.numbers, PATIENCE_S)
        receiver.stop("drain")
        assert (sorted(receiver.numbers) if receiver.role == "work" else receiver.numbers) == sent, receiver.role


@pytest.mark.long
def test_receivers_miss_nothing_when_the_nodes_restart_in_turn(run, cluster):
    nodes = cluster.start(3)
    with fdn.sync.Client(nodes[-1].endpoint, cluster="test", timeout=PATIENCE_S, key_file="") as script:
        script.streams.create("stored", "consume")
        receivers = [run(role, nodes[0]) for role in RECEIVERS]
        with traffic(script, receivers) as sent:
            for node in nodes:
                goes_on(sent)
                node.restart()
            goes_on(sent)
            numbers = sent()
    have_handled(receivers, numbers)
    assert [receiver.errors for receiver in receivers] == [""] * len(receivers)


@pytest.mark.long
@pytest.mark.parametrize("program", ["c"], indirect=True)
@pytest.mark.parametrize("role", ["serve", "subscribe"])
def test_a_receiver_with_a_backlog_moves_before_it_has_handled_it(run, cluster, role):
    backlog = 200  # fewer than the frames of one turn of the C library
    first, second = cluster.start(2)
    receiver = run(role, first, pause_ms=500)
    with second.client(PATIENCE_S) as script:
        for number in range(backlog):
            (script.cast if role == "serve" else script.publish)(role, [number, b""])
        eventually("the handler runs", lambda: receiver.numbers, PATIENCE_S)
        first.send_signal(signal.SIGTERM)
        eventually("the receiver moves", receiver.has_moved, 4 * PATIENCE_S)
    assert len(receiver.numbers) < backlog / 2
    first.kill()  # its stop would wait for the backlog


@pytest.mark.long
def test_receivers_finish_their_backlogs_and_go_on_when_the_only_node_restarts(run, cluster):
    [node] = cluster.start(1)
    with node.client(PATIENCE_S) as script:
        script.streams.create("stored", "consume", copies=1)
        receivers = [run(role, node, pause_ms=20) for role in RECEIVERS]
        for number, role in itertools.product(range(1, 50), RECEIVERS):
            send(script, role, number)
        script.flush()
    node.restart()
    with node.client(PATIENCE_S) as script:
        for key, name, group in (("call", "serve", ""), ("publish", "subscribe", ""), ("publish", "group", "group")):
            receivers_of = functools.partial(script.call, "fdn.node.receivers", {key: name}, channel="coordination")
            eventually(f"{name} is back", lambda it=receivers_of, group=group: group in it(), PATIENCE_S)
        for role in RECEIVERS:
            send(script, role, 50)
    have_handled(receivers, [*range(1, 51)])


@pytest.mark.long
@pytest.mark.parametrize("language", ["typescript", "c"])
def test_confirmed_casts_outlast_a_lost_connection_while_the_client_sends_nothing(start, language):
    count = 2000
    with ProcessCluster(environment=PATIENT, faults=True) as cluster:
        [first] = cluster.start(1)
        cluster.environment["FDN_DATA__CREDIT_MESSAGES"] = "16"  # so the casts wait at the first node
        [second] = cluster.start(1, app=APP)
        peer = start(first, second)
        peer.news("connected")
        peer.ask("serve", to="mirror", **{"as": "echo"})  # it opens `data` at the next node
        with second.client(PATIENCE_S) as script:
            assert script.call("mirror", 7) == 7  # the cut would prevent a new link between the nodes
        for _ in range(count):
            peer.tell("cast", to="queue", body=[0.002, "kept"])
        peer.ask("call", to="fdn.node.ping")
        cluster.cut_clients(first, reset=True)
        assert peer.news("connected")["connected"]["name"] == second.name
        cluster.heal()
        with second.client(PATIENCE_S) as script:
            eventually("every cast is handled", lambda: script.call("state", "kept") == count, PATIENCE_S)
        assert peer.ask("call", to="echo", body=7) == 7


@pytest.mark.parametrize("program", ["c"], indirect=True)
def test_a_sensor_reports_few_possible_losses_after_a_crash(run, cluster):
    first, second = cluster.start(2)
    with second.client(PATIENCE_S) as script:
        heard = listen(script, "publish")
        sensor = run("publish", first, pause_ms=5)
        eventually("the sensor has run for a while", lambda: len(heard) > 700, PATIENCE_S)
        first.kill()
        first.start()
        goes_on(lambda: heard)
        sensor.stop()
        eventually("the last event arrives", lambda: heard[-1] == sensor.numbers[-1], PATIENCE_S)
        reported = sum(map(int, re.findall(r"(\d+) events may not have arrived", sensor.errors)))
        assert len(sensor.numbers) - len(heard) <= reported < 256


@pytest.mark.parametrize("program", ["typescript"], indirect=True)
def test_an_exit_without_close_counts_the_backlog(run, cluster):
    [node] = cluster.start(1)
    receiver = run("serve", node, pause_ms=600_000)
    with node.client(PATIENCE_S) as script:
        for number in range(100):
            script.cast("serve", [number, b""])
        with pytest.raises(TimeoutError):
            script.call("serve", [100, b""], timeout=1)  # it follows the casts
        receiver.stop("exit")
    assert dropped(receiver.errors, "serve") == 100
