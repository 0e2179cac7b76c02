"""The one launcher of the processes that tests, soaks and benchmarks start.

A launched process leads a process group. So Ctrl-C reaches only its parent, and `close` also ends its descendants.
It gets a session only with `start_new_session=True`, because Linux shares the processors among sessions.
Where `setpriv` exists, a process that the main thread has launched also dies with a killed parent.
"""

import contextlib
import functools
import os
import shutil
import signal
import subprocess
import threading
from collections.abc import Sequence
from typing import Any

__all__ = ("LaunchedProcess", "launch")


class LaunchedProcess(subprocess.Popen[Any]):
    """A process that is killed, not awaited, at the end of its `with` block."""

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill the process and its group, wait for the process, and close its pipes. Repeated calls are harmless."""
        # After the process was reaped, an unrelated process may have got its id.
        if self.returncode is None or not _exists(self.pid):
            with contextlib.suppress(ProcessLookupError, PermissionError):  # the group is empty
                os.killpg(self.pid, signal.SIGKILL)
        self.kill()  # it may have left its group
        with contextlib.suppress(BrokenPipeError):  # input that the process has not read
            super().__exit__(None, None, None)

    def stop(self, timeout_s: float = 10.0) -> int:
        """Send SIGTERM, and `close` after the exit or after `timeout_s`. Return the exit status."""
        self.terminate()
        self.send_signal(signal.SIGCONT)  # a paused process handles no signal
        with self, contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(timeout_s)
        return self.wait()


def launch(
    command: Sequence[str | os.PathLike[str]], *, log: str | os.PathLike[str] | None = None, **options: Any
) -> LaunchedProcess:
    """Start a program.

    Args:
        command: The program and its arguments.
        log: The file to which the standard output and error are appended, unless `options` redirects them.
        **options: The keyword arguments of `subprocess.Popen`. By default, the standard input is empty.
    """
    defaults: dict[str, Any] = {"stdin": subprocess.DEVNULL}
    if not options.get("start_new_session"):
        defaults["process_group"] = 0
    # The kernel sends the parent-death signal when the launching thread exits. Any thread but the main one may exit
    # long before its process.
    prefix = _pdeathsig_prefix() if threading.current_thread() is threading.main_thread() else ()
    with contextlib.ExitStack() as files:
        if log is not None:
            defaults["stdout"] = defaults["stderr"] = files.enter_context(open(log, "ab"))
        return LaunchedProcess([*prefix, *command], **defaults | options)


@functools.cache
def _pdeathsig_prefix() -> tuple[str, ...]:
    """Return the command prefix that sets a parent-death signal; empty if `setpriv` or its option is absent."""
    if (program := shutil.which("setpriv")) is None:
        return ()
    prefix = (program, "--pdeathsig", "KILL")
    # a nonzero status means that this `setpriv` lacks the option
    return () if subprocess.call([*prefix, "true"], stderr=subprocess.DEVNULL) else prefix


def _exists(pid: int) -> bool:
    try:
        os.getpgid(pid)
    except ProcessLookupError:
        return False
    return True
