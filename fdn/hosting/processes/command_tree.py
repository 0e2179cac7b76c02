"""Runs a user's command, and finds all its descendants, including those whose parents have exited.

The command stays a direct child in this process's group, so it reads the terminal, and gets Ctrl-C and Ctrl-Z. A
process group of its own would prevent that, and would miss a descendant that calls `setsid`.

On Linux, this process adopts the orphans as a child subreaper. The command's environment also holds a unique marker
variable, which identifies the orphans on other systems, and after this process has died. Run as a program, this module
kills the processes that have a given marker.
"""

import contextlib
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import psutil

from fdn.hosting.processes import leash

__all__ = ("CommandTree", "run_tree", "send_signal")

# This shell runs its arguments if its input closes before a line arrives, as it does when the parent dies. A waiting
# shell costs far less than a waiting interpreter.
_WATCHDOG: Final = ("/bin/sh", "-c", 'read line || exec "$@"', "fdn-watchdog")


class CommandTree:
    """A running command and its descendants.

    Attributes:
        root: The command's own process.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], mark: str, is_adopting: bool) -> None:
        self._is_adopting = is_adopting
        self._mark = mark
        # unrelated, such as an earlier command's daemon
        self._unrelated = set(psutil.Process().children(recursive=True))
        words = leash.command("fdn.hosting.processes.execute", *command)
        self.root = subprocess.Popen(words, env={**environment, mark: "1"})

    def living(self) -> list[psutil.Process]:
        """Return the processes of the tree that are left, each parent before its children."""
        self.reap()
        children = [it for it in psutil.Process().children() if it not in self._unrelated]
        return _with_descendants(children if self._is_adopting else [*children, *_marked(self._mark)])

    def reap(self) -> None:
        """Reap the exited orphans, which would otherwise fill the process table during a long command."""
        self.root.poll()
        with contextlib.suppress(ChildProcessError):
            while self._is_adopting and (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)):
                if ended.si_pid == self.root.pid and self.root.returncode is None:
                    self.root.wait()
                else:
                    os.waitpid(ended.si_pid, 0)


@contextlib.contextmanager
def run_tree(command: Sequence[str], environment: Mapping[str, str]) -> Iterator[CommandTree]:
    """Start a command. A watchdog kills the marked processes if the block raises, or if this process dies in it."""
    mark = f"_FDN_COMMAND_{secrets.token_hex(8)}"  # in the name, not the value, so nested commands keep all markers
    words = [*_WATCHDOG, sys.executable, "-m", __name__, mark]
    with contextlib.ExitStack() as stack:
        watchdog = None
        with contextlib.suppress(FileNotFoundError):  # without a shell, only the parent-death signal remains
            watchdog = stack.enter_context(subprocess.Popen(words, stdin=subprocess.PIPE, start_new_session=True))
        is_adopting = False
        if sys.platform == "linux":
            with contextlib.suppress(OSError):  # an emulator may lack subreapers
                stack.enter_context(leash.adopting_orphans())
                is_adopting = True
        yield CommandTree(command, environment, mark, is_adopting)
        if watchdog is not None:
            watchdog.communicate(b"\n")


def send_signal(processes: Iterable[psutil.Process], number: int) -> list[int]:
    """Signal the processes. Return the ids of those that refuse, because they belong to another user."""
    refused = []
    for process in processes:
        try:
            process.send_signal(number)
        except psutil.AccessDenied:
            refused.append(process.pid)
        except psutil.NoSuchProcess:
            continue
    return refused


def _marked(mark: str) -> list[psutil.Process]:
    return [it for it in psutil.process_iter(["environ"]) if mark in (it.info["environ"] or ())]


def _with_descendants(parents: list[psutil.Process]) -> list[psutil.Process]:
    found = list(parents)
    for parent in parents:
        with contextlib.suppress(psutil.NoSuchProcess):
            found += parent.children(recursive=True)
    return list(dict.fromkeys(found))


if __name__ == "__main__":
    _killed: set[psutil.Process] = set()
    while _found := set(_with_descendants(_marked(sys.argv[1]))) - _killed:  # a process may fork meanwhile
        send_signal(_found, signal.SIGKILL)
        _killed |= _found
