"""Runs the commands in an example's Procfile, and starts a killed one again. Ctrl-C stops them in reverse order."""

import argparse
import asyncio
import contextlib
import os
import signal
import sys
import tempfile
from asyncio.subprocess import DEVNULL, PIPE, STDOUT
from pathlib import Path

RESTART_AFTER_S = 5
STOP_TIMEOUT_S = 60


async def run(name: str, command: str) -> int:
    """Run a command, and return its exit status. A cancellation passes Ctrl-C on to it."""
    # Its own process group hides the terminal's Ctrl-C from the command, until its turn comes.
    process = await asyncio.create_subprocess_shell(
        f"exec {command}", stdin=DEVNULL, stdout=PIPE, stderr=STDOUT, process_group=0
    )
    say(name, f"started as process {process.pid}")
    printing = asyncio.create_task(print_lines(name, process.stdout))
    try:
        return await process.wait()
    except asyncio.CancelledError:
        with contextlib.suppress(ProcessLookupError, TimeoutError):
            process.send_signal(signal.SIGINT)
            await asyncio.wait_for(process.wait(), STOP_TIMEOUT_S)
        say(name, "did not stop, and is killed" if process.returncode is None else "stopped")
        raise
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # whatever the command has left behind
        await printing


async def keep_running(name: str, command: str) -> int:
    """Run a command until it ends without a signal."""
    while (status := await run(name, command)) < 0:
        say(name, f"was killed, and starts again in {RESTART_AFTER_S} s")
        await asyncio.sleep(RESTART_AFTER_S)
    say(name, f"ended with status {status}")
    return status


async def run_all(commands: dict[str, str]) -> int:
    """Run the command `build`, and then all others until the first has ended."""
    for stop_signal in (signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(stop_signal, asyncio.current_task().cancel)
    if "build" in commands and (status := await run("build", commands.pop("build"))):
        return status
    tasks = [asyncio.create_task(keep_running(name, command)) for name, command in commands.items()]
    try:
        return await next(asyncio.as_completed(tasks))
    finally:
        for task in reversed(tasks):
            task.cancel()
            await asyncio.wait([task])


async def print_lines(name: str, output: asyncio.StreamReader) -> None:
    """Print each line of a command behind its name."""
    async for line in output:
        say(name, line.decode(errors="replace").rstrip())


def say(name: str, text: str) -> None:
    """Print one line, unless the terminal has closed."""
    with contextlib.suppress(OSError):
        print(f"{name:>12} | {text}", flush=True)


def main() -> None:
    """Run the example in its folder, with a temporary folder in `$DATA`."""
    examples = {file.parent.name: file for file in sorted(Path(__file__).resolve().parent.glob("*/Procfile"))}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("example", choices=examples)
    parser.add_argument("--without", metavar="NAME", help="leave this command out, to run it yourself")
    arguments = parser.parse_args()
    procfile = examples[arguments.example]
    lines = (line.partition(": ") for line in procfile.read_text().splitlines() if line and line[0] != "#")
    commands = {name: command for name, _, command in lines}
    if arguments.without and not commands.pop(arguments.without, None):
        parser.error(f"{procfile} has no command {arguments.without!r}")

    signal.signal(signal.SIGINT, signal.default_int_handler)  # a script's `&` makes all commands ignore Ctrl-C
    os.chdir(procfile.parent)
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    os.environ.setdefault("FDN_LOG_LEVEL", "warning")
    with tempfile.TemporaryDirectory(prefix="fdn-example-") as data:
        os.environ.update(DATA=data, PYTHONUNBUFFERED="1")
        with contextlib.suppress(KeyboardInterrupt, asyncio.CancelledError):
            sys.exit(asyncio.run(run_all(commands)))


if __name__ == "__main__":
    main()
