"""Carries out the README's example: three processes, one task, and `kill -9` of the process that runs it."""

import select
import subprocess

from tests.docs.conftest import Stage
from tests.docs.snippets import ROOT, blocks, commands

__all__ = ("survive_kill",)

_WAIT_S = 90


def survive_kill(stage: Stage) -> None:
    """Kill the process that runs the task, and require the result from another process."""
    shown = blocks(ROOT / "README.md")
    (program,) = (block for block in shown if block.mark == "file")
    lines = [line for block in shown if block.language == "console" for line in commands(block)]
    stage.write(program.name, program.text)
    processes = [stage.start(command) for command, _ in lines if command.startswith(f"python {program.name}")]
    ((submit, output),) = (line for line in lines if line[0].startswith("fdn task submit"))
    submitter = stage.popen(submit)

    victim = _shipping(processes)
    victim.kill()
    victim.wait()
    heir = _shipping([process for process in processes if process is not victim])

    printed, complaint = submitter.communicate(timeout=_WAIT_S)
    assert (submitter.returncode, printed) == (0, output.replace("21057", str(heir.pid))), complaint


def _shipping(processes: list[subprocess.Popen[str]]) -> subprocess.Popen[str]:
    """Wait for the process that starts the task."""
    by_pipe = {process.stdout: process for process in processes}
    ready, _, _ = select.select(list(by_pipe), [], [], _WAIT_S)
    assert ready, "no process started the task"
    process = by_pipe[ready[0]]
    assert ready[0].readline() == f"process {process.pid} ships order-17\n"
    return process
