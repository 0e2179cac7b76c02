"""The duty of PID 1 in a container: it collects the processes that have lost their parent."""

import contextlib
import os
import signal
import sys
from typing import Final, NoReturn

__all__ = ("leave_pid_1",)

_PASSED_ON: Final = {signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2}
_SIGNALLED: Final = 128  # plus the signal: an exit status, as shells give it


def leave_pid_1() -> None:
    """As PID 1, return only in a child process. The parent collects orphans, passes signals on, and exits with it.

    The node itself cannot collect them, because it would take the exit status of the application's own children.
    A process that has threads or children already stays as it is: the child would lack them.
    """
    if sys.platform != "linux" or os.getpid() != 1 or not _is_single():
        return
    sys.stdout.flush()
    sys.stderr.flush()
    former = signal.pthread_sigmask(signal.SIG_BLOCK, {*_PASSED_ON, signal.SIGCHLD})
    if child := os.fork():
        _serve(child)
    signal.pthread_sigmask(signal.SIG_SETMASK, former)


def _is_single() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        with contextlib.suppress(OSError):
            return len(os.listdir("/proc/self/task")) == 1
    return False


def _serve(child: int) -> NoReturn:
    while True:
        taken = signal.sigwaitinfo({*_PASSED_ON, signal.SIGCHLD})
        if taken.si_signo != signal.SIGCHLD and taken.si_code <= 0:  # a terminal's signal reaches the child by itself
            os.kill(child, taken.si_signo)
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == child:
                status = os.waitstatus_to_exitcode(ended[1])
                os._exit(status if status >= 0 else _SIGNALLED - status)
