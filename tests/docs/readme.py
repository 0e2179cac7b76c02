"""Carries out the README's example: three processes, `kill -9` of the lock's holder, and a call through the bridge."""

from tests.docs.conftest import Stage
from tests.docs.snippets import ROOT, blocks, commands, matches
from tests.docs.transcript import Transcript

__all__ = ("survive_kill",)


def survive_kill(stage: Stage) -> None:
    """Kill the process that holds the lock, and require the lock, calls and events of both other processes."""
    shown = blocks(ROOT / "README.md")
    (program,) = (block for block in shown if block.mark == "file")
    lines = [line for block in shown if block.language == "console" for line in commands(block)]
    *_, (bridge, _), _kill, (plain_call, reply) = lines
    stage.write(program.name, program.text.replace("ttl=5", "ttl=15"))  # a busy machine pauses a living holder too
    started = [stage.popen(command) for command, _ in lines if command == f"python {program.name}"]
    processes = {process.pid: process for process in started}
    terminals = {process.pid: Transcript(process.stdout) for process in started}

    for terminal in terminals.values():
        terminal.expect("holds the lock")
    stage.start(bridge)
    assert matches(reply, stage.run(plain_call))
    terminal.skip()
    holder = int(terminal.expect(r"process (\d+) holds the lock")[1])
    processes[holder].kill()
    processes[holder].wait()
    del terminals[holder]

    survivors = "|".join(map(str, terminals))
    for terminal in terminals.values():
        terminal.skip()
    for terminal in terminals.values():
        for survivor in terminals:
            terminal.expect(f"process {survivor} holds the lock")
        terminal.expect(f"process ({survivors}) measures the oven")
    assert matches(reply, stage.run(plain_call))
