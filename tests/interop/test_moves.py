"""Every client leaves a node that stops in order, and loses nothing. All languages share one stop."""

import concurrent.futures
import contextlib
import dataclasses
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

import fdn.sync
from fdn.testing import ProcessCluster, eventually
from tests.interop.conformance import APP, connect
from tests.interop.listener import Listener
from tests.interop.peers import LANGUAGES, PATIENCE_S, PATIENT, Peer, why_not

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

BURST = 5  # events in each direction, in each round
BYE, CALL, REPLY, CORE = 4, 5, 6, 18


@dataclasses.dataclass
class Traffic:
    """One peer's traffic with a Python client at the node that stays."""

    peer: Peer
    script: fdn.sync.Client
    rounds: int = 0

    def run(self, is_over: threading.Event) -> None:
        peer, script = self.peer, self.script
        heard: list[int] = []
        subscription = peer.tell("subscribe", to=peer.name("in"))
        peer.result(subscription)
        for name in (peer.name("echo"), f"fdn.task.{peer.language}"):
            peer.ask("serve", to=name, **{"as": "echo"})
        peer.ask("serve", to=f"fdn.durable.{peer.language}", pattern=f"stored.{peer.language}", **{"as": "echo"})
        eventually("the peer serves", lambda: script.call(peer.name("echo"), 7) == 7, PATIENCE_S)
        with script.subscribe(peer.name("out"), lambda event: heard.append(event.payload)):
            while not is_over.is_set():
                self._round()
            sent = [*range(BURST * self.rounds)]
            eventually("the peer's events arrive", lambda: len(heard) >= len(sent), PATIENCE_S)
        assert heard == sent
        script.publish(peer.name("in"), "last")
        assert [*iter(lambda: peer.next(subscription, "event"), "last")] == sent
        assert script.submit(peer.language, 7).result(PATIENCE_S)["args"] == [7]
        script.publish(f"stored.{peer.language}", 7, durable=True)
        eventually("the consumer handles the event", lambda: self._group()["handled"] == 1, PATIENCE_S)

    def _round(self) -> None:
        peer, script = self.peer, self.script
        commands = [peer.tell("call", to="echo", body=self.rounds)]
        for number in range(BURST * self.rounds, BURST * (self.rounds + 1)):
            commands.append(peer.tell("publish", to=peer.name("out"), body=number))
            script.publish(peer.name("in"), number)
        assert script.call(peer.name("echo"), self.rounds) == self.rounds
        answer, *_ = map(peer.result, commands)
        assert answer == self.rounds
        self.rounds += 1

    def _group(self) -> Any:
        body = {"stream": "stored", "group": self.peer.language}
        return self.script.call("fdn.stream.groups", body, channel="coordination")[0]


Outcomes = dict[str, concurrent.futures.Future[None]]


@pytest.fixture(scope="module")
def outcomes(prepared: Callable[[str], Sequence[str | Path]], request: pytest.FixtureRequest) -> Outcomes:
    """The outcome of each selected language."""
    tests: list[Any] = [item for item in request.session.items if item.path == request.path]
    tests = [test for test in tests if "outcomes" in test.fixturenames]
    names = [name for test in tests if not why_not(name := test.callspec.params["name"])]
    is_over = threading.Event()
    with ProcessCluster(environment=PATIENT) as cluster, contextlib.ExitStack() as stack:
        peers = [Peer(name, prepared(name)) for name in names]
        for peer in peers:
            stack.callback(peer.end)
        [staying] = cluster.start(1, app=APP)
        script = stack.enter_context(staying.client(PATIENCE_S))
        script.streams.create("stored", "stored.>", copies=1)
        [stopping] = cluster.start(1, app=APP)
        pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor(len(LANGUAGES)))
        stack.callback(is_over.set)
        running = []
        for peer in peers:
            assert connect(peer, endpoints=[stopping.endpoint, staying.endpoint], cluster="test")["node"] == stopping.id
            traffic = Traffic(peer, script)
            running.append((traffic, pool.submit(traffic.run, is_over)))
        eventually("all peers are busy", lambda: all(it.rounds or run.done() for it, run in running), PATIENCE_S)
        assert stopping.stop() == 0
    return {traffic.peer.language: run for traffic, run in running}


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("name", LANGUAGES)
def test_a_client_loses_nothing_when_its_node_stops(name: str, outcomes: Outcomes) -> None:
    if why_not(name):
        pytest.skip(why_not(name))
    outcomes[name].result()


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("language", ["java", "perl", "ruby", "php", "erlang", "lua"])
def test_a_backlog_neither_hides_a_drain_nor_ends_with_the_bye(start: Callable[[], Peer]) -> None:
    peer = start()
    with Listener("draining") as draining, Listener("next") as following:
        connected = peer.tell("connect", endpoints=[draining.endpoint, following.endpoint], cluster="bytes")
        draining.read()
        peer.result(connected)
        peer.tell("serve", to="slow", **{"as": "slow"})
        draining.send("data", [REPLY, "", draining.read()[2], 0, None, None])
        draining.send("data", *([CALL, "slow", number, 0, None, None] for number in range(1, 2000)))
        assert draining.read()[2] == 1
        draining.send("coordination", [CORE, "fdn.draining"])
        following.read()  # the HELLO comes long before the backlog of 100 s ends
        assert following.read()[1] == "slow"
        draining.send("coordination", [BYE, "", 0, 0, None, {"reason": "it stops"}])
        handled = [draining.read()[2] for _ in range(20)]
        assert handled == [*range(2, 22)]
