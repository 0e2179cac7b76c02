"""The blocking classes work in signal handlers, logging handlers, finalizers and exit handlers."""

import collections
import subprocess
import sys
from pathlib import Path

import pytest

import fdn.sync

PROGRAM = str(Path(__file__).with_name("interrupted_program.py"))
pytestmark = pytest.mark.timeout(150)
both_forms = pytest.mark.parametrize("form", ["client", "node"])


def run(case, form):
    """Return the output of a program, and the payloads that its node has got, by subject."""
    app, got = fdn.App("hub"), collections.defaultdict(list)

    @app.service("echo")
    def echo(value: int) -> int:
        return value

    @app.service("note")
    def note(words: list[str]) -> None:
        got["note"].append(words)

    with fdn.sync.Node(app, drain_timeout_s=30) as hub:
        hub.subscribe("t.*", lambda event: got[event.subject].append(event.payload))
        command = [sys.executable, PROGRAM, case, form, hub.endpoint]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    assert not any(word in done.stderr for word in ("Traceback", "dropped", "Warning:")), done.stderr
    return done.stdout, got


@pytest.mark.long
@pytest.mark.parametrize(("form", "signals"), [("client", 10_000), ("node", 1000)])
def test_every_message_of_a_busy_sender_and_of_its_signal_handler_arrives_in_order(form, signals):
    output, got = run("signal_storm", form)
    assert got["t.signal"] == list(range(signals))
    assert got["t.number"] == list(range(int(output)))


@pytest.mark.parametrize(
    ("end", "form"), [("return", "client"), ("exit", "client"), ("die", "client"), ("die", "node")]
)
def test_a_signal_handler_closes_without_a_loss(end, form):
    _, got = run(f"close_and_{end}", form)
    assert got["t.number"] == list(range(500))
    assert got["t.last"] == ["bye"]


@both_forms
def test_a_finalizer_sends_and_closes_and_its_call_names_the_cause(form):
    output, got = run("close_in_finalizer", form)
    assert (got["t.last"], got["note"]) == (["bye"], [["bye"]])
    assert "would wait for itself" in output


@both_forms
def test_a_logging_handler_publishes_while_code_inside_the_sender_waits_for_that_handler(form):
    assert run("log_from_both_sides", form)[1]["t.log"] == ["outside", "inside"]


@both_forms
def test_a_logging_handler_forwards_every_level_until_the_end(form):
    assert "hello" in run("log_everything", form)[1]["t.log"]


@both_forms
def test_a_logging_handler_closes(form):
    assert run("close_in_logging", form)[1]["t.last"] == ["bye"]


@both_forms
def test_an_exit_handler_publishes(form):
    _, got = run("publish_at_exit", form)
    assert got["t.last"] == ["bye"]
    assert got["t.number"] == list(range(20 if form == "client" else 0))


def test_a_finalizer_after_the_end_of_all_threads_gets_an_error():
    assert "the interpreter has ended its threads" in run("finalizer_after_exit", "client")[0]
