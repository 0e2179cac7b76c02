"""A minimal init process, like tini, for a node that starts as PID 1 of a container.

PID 1 inherits every orphaned process, and must reap it.
"""

import contextlib
import os
import signal
import sys
from typing import Final, NoReturn

__all__ = ("exit_on_sigterm", "leave_pid_1")

_FORWARDED_SIGNALS: Final = {
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGUSR1,
    signal.SIGUSR2,
}
_SIGNALLED: Final = 128  # plus the signal's number: the shell's exit status for death by a signal


def exit_on_sigterm() -> None:
    """Let SIGTERM end the process until `leave_pid_1`. The kernel drops a signal that PID 1 does not handle."""
    signal.signal(signal.SIGTERM, _exit_as_signalled)


def _exit_as_signalled(number: int, frame: object) -> NoReturn:
    os._exit(_SIGNALLED + number)


def leave_pid_1() -> None:
    """If this process is PID 1, fork, and return only in the child.

    The parent reaps orphans, forwards signals, and exits with the child's status. The node itself cannot reap orphans,
    because it would consume the exit statuses of the application's own children. A process that already has threads or
    children does not fork, because the child would lack them.
    """
    if sys.platform == "linux" and os.getpid() == 1 and _can_fork():
        sys.stdout.flush()
        sys.stderr.flush()
        former = signal.pthread_sigmask(signal.SIG_BLOCK, {*_FORWARDED_SIGNALS, signal.SIGCHLD})
        if child := os.fork():
            _run_init(child)
        signal.pthread_sigmask(signal.SIG_SETMASK, former)
    # The app's forked children would inherit the handler, which cannot interrupt native code.
    if signal.getsignal(signal.SIGTERM) is _exit_as_signalled:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _can_fork() -> bool:
    """Return whether this process has no children and only one thread."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        with contextlib.suppress(OSError):
            return len(os.listdir("/proc/self/task")) == 1
    return False


def _run_init(child: int) -> NoReturn:
    """Forward signals to `child` and reap processes, until `child` exits."""
    while True:
        taken = signal.sigwaitinfo({*_FORWARDED_SIGNALS, signal.SIGCHLD})
        if taken.si_signo != signal.SIGCHLD and taken.si_code <= 0:  # a terminal signals the child directly
            os.kill(child, taken.si_signo)
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == child:
                status = os.waitstatus_to_exitcode(ended[1])
                os._exit(status if status >= 0 else _SIGNALLED - status)
