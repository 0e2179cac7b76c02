"""The "leash": runs a module in a child process that dies with its parent, even if the parent gets SIGKILL.

`python -m fdn.hosting.processes.leash PARENT_PID MODULE [ARGUMENTS]` runs MODULE as `python -m` would. The parent
passes a pipe as standard input, and keeps the write end open for as long as it lives.

On Linux, the child sets a parent-death signal (`PR_SET_PDEATHSIG`). The kernel's SIGKILL also ends a process that is
stopped, or stuck in C code. Elsewhere, a thread waits for the end of the pipe, which closes when the parent dies. That
thread needs the GIL to act.

A parent may share its own standard input for a debugger. That input then replaces the pipe as standard input.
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

__all__ = ("SHARED_INPUT", "adopting_orphans", "command", "die_with", "die_with_pipe")

SHARED_INPUT: Final = "_FDN_INPUT"  # the environment variable with the descriptor of the parent's shared input
# Do not move this module. After an upgrade or a rollback, a running parent starts children of the other release.
_PROGRAM: Final = "fdn.hosting.processes.leash"
_PR_SET_PDEATHSIG: Final = 1  # prctl(2)
_PR_SET_CHILD_SUBREAPER: Final = 36


def command(module: str, *arguments: str) -> list[str]:
    """Return the command line that runs `module` as a child that dies with this process.

    The parent-death signal fires when the spawning thread exits. So a child of any thread but the main one gets the
    parent id 0, and relies on the pipe alone.
    """
    parent = os.getpid() if threading.current_thread() is threading.main_thread() else 0
    return [sys.executable, "-m", _PROGRAM, str(parent), module, *arguments]


def die_with(parent: int) -> None:
    """End this process, by SIGKILL, as soon as `parent` has ended."""
    if sys.platform == "linux" and parent:
        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # the parent died before `prctl` took effect
            _die()
    else:
        die_with_pipe(os.dup(sys.stdin.fileno()))


def die_with_pipe(descriptor: int) -> None:
    """Kill this process with SIGKILL as soon as the last writer of a pipe has closed it."""
    threading.Thread(target=_wait_for_end, args=(descriptor,), name="fdn-leash", daemon=True).start()


@contextlib.contextmanager
def adopting_orphans() -> Iterator[None]:
    """Act as a child subreaper in the block: adopt each descendant whose parent exits. It needs Linux."""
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
    if _lent := int(os.environ.get(SHARED_INPUT, "0")):
        os.dup2(_lent, 0)
        os.close(_lent)
        os.environ[SHARED_INPUT] = "0"  # tells the node to share its input with its worker processes
    # Run by name, not imported: these processes run the command line, which is a higher layer than this package.
    runpy.run_module(_module, run_name="__main__", alter_sys=True)
