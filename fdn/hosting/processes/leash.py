"""Run a module in a process that cannot outlive its parent, even one that is killed with SIGKILL.

`python -m fdn.processes.leash PARENT_PID MODULE [ARGUMENTS]` runs MODULE as `python -m` would. The parent gives it a
pipe as standard input and keeps the other end open for as long as it lives.

On Linux the kernel sends SIGKILL when the parent is gone, which also ends a process that is stopped or stuck in C code.
Elsewhere a thread waits for the end of the pipe, which the kernel closes with the parent; it needs the GIL to act.

A parent may lend its own input for a debugger. That input then replaces the pipe as standard input.
"""

import contextlib
import ctypes
import os
import runpy
import signal
import sys
import threading
from collections.abc import Iterator
from typing import Final, NoReturn

__all__ = ("LENT_INPUT", "adopting_orphans", "command", "die_with", "die_with_pipe")

LENT_INPUT: Final = "_FDN_INPUT"  # the variable with the descriptor of the lent input
# The name that every release knows: after a roll-back, a running parent starts children of the former version.
_PROGRAM: Final = "fdn.processes.leash"
_PR_SET_PDEATHSIG: Final = 1  # prctl(2)
_PR_SET_CHILD_SUBREAPER: Final = 36


def command(module: str, *arguments: str) -> list[str]:
    """The command line that runs a module on a leash held by this process.

    The kernel's signal follows the thread that made the process. A child of another thread than the main one therefore
    gets the parent 0, and only the pipe holds it.
    """
    parent = os.getpid() if threading.current_thread() is threading.main_thread() else 0
    return [sys.executable, "-m", _PROGRAM, str(parent), module, *arguments]


def die_with(parent: int) -> None:
    """End this process, by SIGKILL, as soon as `parent` has ended."""
    if sys.platform == "linux" and parent:
        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # it ended before we asked to be told
            _die()
    else:
        die_with_pipe(os.dup(sys.stdin.fileno()))


def die_with_pipe(descriptor: int) -> None:
    """End this process, by SIGKILL, as soon as a pipe's last writer has gone."""
    threading.Thread(target=_wait_for_end, args=(descriptor,), name="fdn-leash", daemon=True).start()


@contextlib.contextmanager
def adopting_orphans() -> Iterator[None]:
    """Become the parent of each descendant whose parent ends within the block. Only Linux can do that."""
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    if prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "prctl")
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def _wait_for_end(descriptor: int) -> None:
    while os.read(descriptor, 1):
        pass
    _die()


def _die() -> NoReturn:
    os.kill(os.getpid(), signal.SIGKILL)
    raise AssertionError("SIGKILL was not delivered")


if __name__ == "__main__":
    _parent, _module = int(sys.argv[1]), sys.argv[2]
    sys.argv = sys.argv[2:]
    die_with(_parent)
    if _lent := int(os.environ.get(LENT_INPUT, "0")):
        os.dup2(_lent, 0)
        os.close(_lent)
        os.environ[LENT_INPUT] = "0"  # which tells the node to share its input with its worker processes
    # Imported by name: the command line is a higher layer than this package, and is what these processes run.
    runpy.run_module(_module, run_name="__main__", alter_sys=True)
