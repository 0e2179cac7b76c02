"""Takes all clients through one sequence of faults: a node's death, a frozen node and a long outage.

Each language has two processes. Its `Program` calls and publishes without a polling loop, and its `Peer` serves.
All languages pass each stage at the same time, so they share one cluster and one outage.
"""

import concurrent.futures
import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import pytest

import fdn.sync
from fdn.testing import NodeProcess, ProcessCluster, eventually
from tests.interop.conformance import APP, connect
from tests.interop.peers import LANGUAGES, PATIENCE_S, Peer, why_not
from tests.interop.program import Program, program_command

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

WINDOW: Final = 64  # messages of credit
BURST: Final = 5 * WINDOW
OUTAGE_S: Final = 12  # longer than each timeout that a client applies to a handshake, a call or a SUBSCRIBE
LOSS: Final = "may not have arrived"
WITHOUT_FAILING_CLOSE: Final = ("c", "typescript")
WITH_EXIT_HOOK: Final = ("java", "lua", "perl", "php", "ruby")


class User:
    """The processes of one language."""

    program: Program

    def __init__(self, peer: Peer, command: Sequence[str | Path], folder: Path, stack: contextlib.ExitStack) -> None:
        self.peer = peer
        self.name = peer.language
        self.subscription = 0
        self._command = command
        self._errors = folder / f"{self.name}.errors"
        self._stack = stack

    def start_program(self) -> None:
        self.program = Program(self._command, self._errors)
        self._stack.callback(self.program.end)


Stage = Callable[[User, fdn.sync.Client], None]
Outcomes = dict[tuple[str, Stage], concurrent.futures.Future[None]]


def delivers_its_events_before_it_closes(user: User, script: fdn.sync.Client) -> None:
    heard: list[int] = []
    with script.subscribe(f"burst.{user.name}", lambda event: heard.append(event.payload)):
        user.start_program()
        assert (user.program.close(f"publish burst.{user.name} {BURST}\n"), user.program.errors) == (0, "")
        eventually("all events arrive in order", lambda: heard == [*range(BURST)], PATIENCE_S)


def delivers_its_events_when_it_ends_without_close(user: User, script: fdn.sync.Client) -> None:
    if user.name not in WITH_EXIT_HOOK:
        pytest.skip("the language runs no code of the client when a program ends")
    heard: list[int] = []
    with script.subscribe(f"last.{user.name}", lambda event: heard.append(event.payload)):
        user.start_program()
        assert (user.program.close(f"publish last.{user.name} {BURST}\nexit - 0\n"), user.program.errors) == (0, "")
        eventually("all events arrive in order", lambda: heard == [*range(BURST)], PATIENCE_S)


def delivers_its_casts_before_it_closes(user: User, script: fdn.sync.Client) -> None:
    heard: list[int] = []
    with script.serve(f"sink-{user.name}", lambda number: heard.append(number)):
        user.start_program()
        assert (user.program.close(f"cast sink-{user.name} {BURST}\n"), user.program.errors) == (0, "")
        eventually("all casts arrive", lambda: sorted(heard) == [*range(BURST)], PATIENCE_S)


def works_beside_a_healthy_node(user: User, script: fdn.sync.Client) -> None:
    user.subscription = user.peer.tell("subscribe", to=f"news.{user.name}")
    user.peer.result(user.subscription)
    user.peer.ask("serve", to=f"echo-{user.name}", **{"as": "echo"})
    user.peer.ask("serve", to=f"fdn.task.{user.name}", **{"as": "echo"})
    user.peer.ask("serve", to=f"fdn.durable.{user.name}", pattern=f"stored.{user.name}", **{"as": "echo"})
    user.start_program()
    _calls(user)
    _publishes_and_serves(user, script)
    assert user.program.run("flush")


def calls_through_the_death_of_its_node(user: User, script: fdn.sync.Client) -> None:
    _calls(user)
    _publishes_and_serves(user, script)
    assert LOSS not in user.program.errors  # the dead node had confirmed all events


def leaves_a_frozen_node(user: User, script: fdn.sync.Client) -> None:
    user.program.run("publish", "unheard")  # sent before any client can know that the node is frozen
    _publishes_and_serves(user, script)  # no call helps the publisher to notice
    _calls(user)


def reports_unconfirmed_events_once(user: User, script: fdn.sync.Client) -> None:
    assert LOSS in user.program.errors
    assert [user.program.run("flush") for _ in range(2)] == [False, True]


def fails_its_calls_during_an_outage(user: User, script: fdn.sync.Client) -> None:
    assert not user.program.run("call", "echo")


def recovers_from_a_long_outage(user: User, script: fdn.sync.Client) -> None:
    def groups() -> Any:
        return script.call("fdn.stream.groups", {"stream": "stored", "group": user.name}, channel="coordination")

    _calls(user)
    _publishes_and_serves(user, script)
    assert script.submit(user.name, 7).result(PATIENCE_S)["args"] == [7]
    script.publish(f"stored.{user.name}", 7, durable=True)
    eventually("the consumer handles the event", lambda: groups()[0]["handled"] == 1, PATIENCE_S)


def reports_a_close_that_no_node_confirms(user: User, script: fdn.sync.Client) -> None:
    before = user.program.errors
    status = user.program.close("publish unheard 1\n")
    said = user.program.errors.removeprefix(before)
    assert LOSS in said
    assert status == 0 if user.name in WITHOUT_FAILING_CLOSE else status > 0, said


STAGES: Final = (
    delivers_its_events_before_it_closes,
    delivers_its_events_when_it_ends_without_close,
    delivers_its_casts_before_it_closes,
    works_beside_a_healthy_node,
    calls_through_the_death_of_its_node,
    leaves_a_frozen_node,
    reports_unconfirmed_events_once,
    fails_its_calls_during_an_outage,
    recovers_from_a_long_outage,
    reports_a_close_that_no_node_confirms,
)


def _calls(user: User) -> None:
    eventually("ten calls in a row succeed", lambda: user.program.run("call", "echo", 10), PATIENCE_S)


def _publishes_and_serves(user: User, script: fdn.sync.Client) -> None:
    def is_heard() -> bool:
        user.program.run("publish", f"news.{user.name}")
        return bool(user.peer.said(user.subscription, "event"))

    eventually("the peer serves", lambda: script.call(f"echo-{user.name}", 7, timeout=2) == 7, PATIENCE_S)
    user.peer.said(user.subscription, "event")  # discards the events of earlier stages
    eventually("the peer hears the program's event", is_heard, PATIENCE_S)


def _cause_faults(cluster: ProcessCluster) -> Iterator[tuple[Stage, fdn.sync.Client]]:
    """Yield each stage while its fault lasts, with a Python client as the observer."""
    first, second = cluster.nodes
    with first.client(PATIENCE_S) as script:
        script.streams.create("stored", "stored.>", copies=1)
        yield delivers_its_events_before_it_closes, script
        yield delivers_its_events_when_it_ends_without_close, script
        yield delivers_its_casts_before_it_closes, script
        yield works_beside_a_healthy_node, script
    first.kill()
    with second.client(PATIENCE_S) as script:
        yield calls_through_the_death_of_its_node, script
    first.start()
    with first.client(PATIENCE_S) as script:
        second.pause()
        yield leaves_a_frozen_node, script
        yield reports_unconfirmed_events_once, script
    first.kill()
    second.kill()
    ends_at = time.monotonic() + OUTAGE_S
    yield fails_its_calls_during_an_outage, script
    time.sleep(max(0, ends_at - time.monotonic()))  # the length of the outage is the fault itself
    _start_together(first, second)
    with first.client(PATIENCE_S) as script:
        yield recovers_from_a_long_outage, script
    first.pause()
    second.pause()
    yield reports_a_close_that_no_node_confirms, script


def _start_together(first: NodeProcess, second: NodeProcess) -> None:
    seed = first.endpoint
    first.launch([])
    second.launch([seed])
    first.wait_ready()
    second.wait_ready()


@pytest.fixture(scope="module")
def outcomes(prepared: Callable[[str], Sequence[str | Path]], request: pytest.FixtureRequest) -> Outcomes:
    """The outcome of each stage for each selected language."""
    tests: list[Any] = [item for item in request.session.items if item.path == request.path]
    names = sorted(name for name in {test.callspec.params["name"] for test in tests} if not why_not(name))
    found: Outcomes = {}
    with (
        # Behind a proxy, a restarted node keeps its endpoint.
        ProcessCluster(faults=True, environment={"FDN_DATA__CREDIT_MESSAGES": str(WINDOW)}) as cluster,
        concurrent.futures.ThreadPoolExecutor(len(LANGUAGES)) as pool,
        contextlib.ExitStack() as stack,
    ):
        commands = {name: program_command(name, prepared(name), cluster.folder) for name in names}
        endpoints = [node.endpoint for node in cluster.start(2, app=APP)]
        users = []
        for name, command in commands.items():
            peer = Peer(name, prepared(name))
            stack.callback(peer.end)
            connect(peer, endpoints=endpoints, cluster="test")
            users.append(User(peer, [*command, *endpoints], cluster.folder, stack))
        for stage, script in _cause_faults(cluster):
            found |= {(user.name, stage): pool.submit(stage, user, script) for user in users}
            concurrent.futures.wait(found.values())
    return found


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize("name", LANGUAGES)
def test_a_client(name: str, stage: Stage, outcomes: Outcomes) -> None:
    if why_not(name):
        pytest.skip(why_not(name))
    outcomes[name, stage].result()
