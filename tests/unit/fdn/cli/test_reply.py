import contextlib
import json
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import click
import pytest

from fdn.cli import root
from fdn.cli.reply import ReplyProgram
from fdn.cli.root import run
from fdn.client.handlers import ClientContext
from fdn.errors import DeadlineExceeded, Error, Unreachable
from tests.unit.fdn.cli.fakes import FakeClient, FakeCluster

CONTEXT = ClientContext("text.upper", "n2-id", {"tenant": "blue", "x-y": "z", "no good": "-"}, 0.0)
PYTHON = sys.executable


class Service:
    """As much of a client's service as the command uses: requests come while it waits."""

    def __init__(self, name: str, handler: Callable[..., Any], requests: int) -> None:
        self.name = name
        self.running = 0
        self.replies: list[Any] = []
        self._handler = handler
        self._requests = requests

    def wait(self) -> None:
        for number in range(self._requests):
            self.replies.append(self._handler({"n": number}, CONTEXT))
        if self.name == "refused":
            raise Unreachable("the node has ended it")
        threading.Event().wait(30 if self.name == "echo" else 0)


served: list[Service] = []


@pytest.fixture(autouse=True)
def _serving(world: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    world.add("n1", 7400)
    served.clear()

    @contextlib.contextmanager
    def serve(self: FakeClient, name: str, handler: Callable[..., Any], *, concurrency: int) -> Iterator[Service]:
        served.append(Service(name, handler, 2))
        yield served[-1]

    monkeypatch.setattr(FakeClient, "serve", serve, raising=False)


def test_until_it_has_been_enough(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["reply", "echo", "--echo", "--count", "2"]) == 0
    out, err = capsys.readouterr()
    assert out == 'text.upper  {"n": 0}\ntext.upper  {"n": 1}\n'
    assert err == "serving echo at n1\n"
    assert served[0].replies == [{"n": 0}, {"n": 1}]


def test_with_a_closed_output_the_request_gets_its_reply_and_the_command_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    def gone(text: str) -> int:
        raise BrokenPipeError

    dropped: list[bool] = []
    monkeypatch.setattr(sys.stdout, "write", gone)
    monkeypatch.setattr(root, "_drop_output", lambda: dropped.append(True))
    assert run(["reply", "echo", "--echo"]) == 1
    assert served[0].replies[0] == {"n": 0}
    assert dropped == [True]


def test_a_service_ended_by_the_node_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["reply", "refused", "1"]) == 3
    assert "the node has ended it" in capsys.readouterr().err


def test_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["reply", "greeting", '"hello"', "--json"]) == 0
    rows = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert len(rows) == 2
    assert rows[0] == {
        "target": "text.upper",
        "caller": "n2-id",
        "headers": {"tenant": "blue", "x-y": "z", "no good": "-"},
        "payload": {"n": 0},
    }
    assert served[0].replies == ["hello"] * 2


@pytest.mark.parametrize("arguments", [(), ("1", "--echo"), ("--echo", "--command", "x"), ("not json",)], ids=str)
def test_one_thing_to_reply(arguments: tuple[str, ...]) -> None:
    assert run(["reply", "x", *arguments]) == 2
    assert served == []


def test_a_program_gets_payload_and_environment() -> None:
    script = (
        "import json, os, sys; print(json.dumps([json.load(sys.stdin), os.environ['FDN_TARGET'],"
        " os.environ['FDN_CALLER'], os.environ['FDN_HEADER_TENANT'], os.environ['FDN_HEADER_X_Y']]))"
    )
    command = ReplyProgram(f'{PYTHON} -c "{script}"')
    assert command.reply({"a": "\xe9"}, CONTEXT) == [{"a": "\xe9"}, "text.upper", "n2-id", "blue", "z"]


def test_a_program_gets_bytes_as_base64() -> None:
    assert ReplyProgram("cat").reply({"image": b"raw"}, CONTEXT) == {"image": "cmF3"}


def test_input_that_is_not_json_is_text() -> None:
    assert ReplyProgram("echo two words").reply(None, CONTEXT) == "two words"
    assert ReplyProgram("true").reply(None, CONTEXT) == ""
    assert ReplyProgram("echo 7").reply(None, CONTEXT) == 7


def test_a_failure_is_the_callers_to_see() -> None:
    with pytest.raises(Error, match=r"sh ended with status 3: no luck"):
        ReplyProgram("sh -c 'echo no luck >&2; exit 3'").reply(None, CONTEXT)
    with pytest.raises(Error, match="no-such-program cannot be run"):
        ReplyProgram("no-such-program").reply(None, CONTEXT)


def test_a_program_is_killed_when_the_callers_time_is_up() -> None:
    with pytest.raises(DeadlineExceeded):
        ReplyProgram("sleep 60").reply(None, CONTEXT._replace(deadline_at=time.monotonic() + 0.05))


@pytest.mark.parametrize("line", ["", "'half"], ids=repr)
def test_a_command_line_without_a_program_is_refused(line: str) -> None:
    with pytest.raises(click.BadParameter):
        ReplyProgram(line)
