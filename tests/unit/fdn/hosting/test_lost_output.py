"""A process drains although its terminal has closed, or the reader of its output has ended."""

import fcntl
import os
import signal
import subprocess
import sys
import termios

import pytest

NODE = """
import fdn
app = fdn.App()

@app.lifespan
async def lifespan(node):
    yield
    speak()

def speak():
    for stream in (sys.stdout, sys.stderr):
        print("draining", file=stream, flush=True)
    report("drained")

from fdn.hosting.node_main import run_node
sys.exit(run_node(fdn.Node(app), on_ready=lambda node: report("ready")))
"""
PARENT = """
import asyncio
from fdn.hosting.processes.interrupt import Interrupt

async def main():
    with Interrupt() as interrupt:
        def hang_up():
            interrupt.on_signal(signal.SIGHUP)
            report(f"stopping: {interrupt.first.is_set()}")

        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, hang_up)
        report("ready")
        await interrupt.first.wait()
        for stream in (sys.stdout, sys.stderr):
            print("draining", file=stream, flush=True)
        report("drained")

asyncio.run(main())
"""
PRELUDE = "import os, signal, sys\ndef report(text): os.write(int(sys.argv[1]), f'{text}\\n'.encode())\n"


@pytest.fixture
def start():
    """Return a function that starts a program. It returns the process, its reports, and its output's reading end."""
    reading, writing = os.pipe()
    processes = []

    def start(program, *, on_terminal, unbuffered="", hangup=signal.SIG_DFL):
        reader, output = os.openpty() if on_terminal else os.pipe()

        def settle():
            if on_terminal:
                fcntl.ioctl(1, termios.TIOCSCTTY, 0)
            signal.signal(signal.SIGHUP, hangup)

        process = subprocess.Popen(
            [sys.executable, "-c", PRELUDE + program, str(writing)],
            stdout=output,
            stderr=output,
            pass_fds=[writing],
            env=os.environ | {"PYTHONUNBUFFERED": unbuffered},
            start_new_session=True,
            preexec_fn=settle,
        )
        processes.append(process)
        os.close(output)
        os.close(writing)
        assert reports.readline() == "ready\n"
        return process, reports, reader

    with open(reading) as reports:
        yield start
    for process in processes:
        process.kill()
        process.wait()


@pytest.mark.long(keep_one_in=5)
@pytest.mark.parametrize("program", [NODE, PARENT], ids=["node", "parent"])
@pytest.mark.parametrize(("on_terminal", "unbuffered"), [(True, ""), (False, ""), (False, "1")])
def test_a_drain_may_print_without_a_reader(start, program, on_terminal, unbuffered):
    process, reports, reader = start(program, on_terminal=on_terminal, unbuffered=unbuffered)
    os.close(reader)
    if not on_terminal:
        process.send_signal(signal.SIGINT)
    assert process.wait(60) == 0
    assert reports.readline() == "drained\n"


def test_a_parent_under_nohup_outlives_its_terminal(start):
    process, reports, reader = start(PARENT, on_terminal=True, hangup=signal.SIG_IGN)
    os.close(reader)
    process.send_signal(signal.SIGUSR1)
    assert reports.readline() == "stopping: False\n"
