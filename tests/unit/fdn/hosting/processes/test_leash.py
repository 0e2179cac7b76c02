import concurrent.futures
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import fdn
from fdn.hosting.processes import leash

ROOT = Path(fdn.__file__).parents[1]
ENVIRONMENT = os.environ | {"PYTHONPATH": str(ROOT)}
# A process that starts another on a leash, and passes its pid on; the other says when it runs, and stays.
PARENT = """
import subprocess, sys
from fdn.hosting.processes import leash
child = subprocess.Popen(leash.command("child"), stdin=subprocess.PIPE, stdout=sys.stdout)
print(child.pid, flush=True)
child.wait()
"""
CHILD = "import signal, sys\nprint(sys.argv, __name__, flush=True)\nsignal.pause()\n"
PIPED = """
import os, signal
from fdn.hosting.processes.leash import die_with_pipe
die_with_pipe(0)
print("tied", flush=True)
signal.pause()
"""


def lines_until_end(stream: "subprocess.Popen[str]") -> list[str]:
    assert stream.stdout is not None
    return stream.stdout.read().splitlines()  # the end comes when the last process that holds the pipe is gone


@pytest.mark.skipif(sys.platform != "linux", reason="the kernel tells of a parent's end on Linux only")
def test_a_child_ends_with_a_parent_that_is_killed_even_when_it_is_stopped(tmp_path: Path):
    (tmp_path / "child.py").write_text(CHILD)
    parent = subprocess.Popen(
        [sys.executable, "-c", PARENT],
        stdout=subprocess.PIPE,
        text=True,
        env=ENVIRONMENT,
        cwd=tmp_path,
    )
    assert parent.stdout is not None
    with parent:
        said = {parent.stdout.readline().strip(), parent.stdout.readline().strip()}
        pid = next(int(line) for line in said if line.isdigit())
        assert said == {str(pid), f"{[str(tmp_path / 'child.py')]} __main__"}
        os.kill(pid, signal.SIGSTOP)
        parent.kill()
        assert lines_until_end(parent) == []


def test_a_child_ends_with_the_last_writer_of_its_pipe():
    child = subprocess.Popen(
        [sys.executable, "-c", PIPED], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=ENVIRONMENT
    )
    assert child.stdin is not None
    assert child.stdout is not None
    with child:
        assert child.stdout.readline() == "tied\n"
        child.stdin.close()
        assert child.wait(20) == -signal.SIGKILL


def test_a_parent_that_is_gone_already_is_noticed():
    ran = subprocess.run(
        [sys.executable, "-m", leash.__name__, "1" if os.getpid() != 1 else "2", "this"],
        stdin=subprocess.DEVNULL,
        env=ENVIRONMENT,
        timeout=20,
        check=False,
    )
    assert ran.returncode == -signal.SIGKILL


def test_the_command_names_this_process_as_the_parent():
    assert leash.command("fdn.cli", "version")[2:] == [leash.__name__, str(os.getpid()), "fdn.cli", "version"]


def test_a_child_outlives_the_thread_that_started_it(tmp_path):
    (tmp_path / "echo.py").write_text("import sys\nprint(flush=True)\nprint(open(sys.argv[1]).read(), flush=True)\n")
    os.mkfifo(tmp_path / "fifo")

    def start():
        command, pipe = leash.command("echo", "fifo"), subprocess.PIPE
        child = subprocess.Popen(command, cwd=tmp_path, stdin=pipe, stdout=pipe)
        child.stdout.readline()
        return child

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        child = pool.submit(start).result()
    with child:
        (tmp_path / "fifo").write_text("alive")
        assert child.stdout.readline() == b"alive\n"


@pytest.mark.parametrize("program", ["fdn.hosting.processes.leash", "fdn.processes.leash"])
def test_a_parent_of_this_or_the_last_release_starts_its_child(program, tmp_path):
    (tmp_path / "child.py").write_text("import sys\nprint(__name__, sys.argv[1:])\nraise SystemExit(3)\n")
    command = [sys.executable, "-W", "error", "-m", program, str(os.getpid()), "child", "a", "--b"]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        assert (child.wait(20), child.stdout.read()) == (3, "__main__ ['a', '--b']\n")
