"""Tests the Erlang client with several Erlang processes. Its handlers run in the process that also sends for others."""

from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from fdn.testing import NodeProcess, eventually
from tests.interop.peers import PATIENCE_S
from tests.interop.program import Program, program_command

pytestmark = pytest.mark.slow

EVENTS = 300


def test_a_handler_may_wait_for_a_process_that_publishes(
    prepared: Callable[[str], Sequence[str | Path]], town: list[NodeProcess], tmp_path: Path
) -> None:
    command = program_command("erlang", prepared("erlang"), tmp_path)
    program = Program([*command, town[0].endpoint], tmp_path / "errors")
    heard: list[int] = []
    try:
        with town[0].client(PATIENCE_S) as script, script.subscribe("relay", lambda event: heard.append(event.payload)):
            assert program.run("delegate", "relay")
            assert script.call("relay", EVENTS) == "published"
            assert (program.close(), program.errors) == (0, "")
            eventually("all events arrive in order", lambda: heard == [*range(EVENTS)], PATIENCE_S)
    finally:
        program.end()
