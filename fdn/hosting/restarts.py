"""Restarts a node's process: through its supervisor, or by running its own command line again with `exec`.

`fdn run` and `App.run` register their node in `RESTARTERS`, where the part `restart` looks it up. A node that another
program embeds has no entry, because fdn must not end a process that it does not own.

A restart starts with `begin`, which sets `is_wanted`. The node then stops, and the process ends in one of these ways:

- With a supervisor, `fdn.hosting.node_main.run_node` returns `RESTART_STATUS` as the exit status.
- With `exec`, an exit hook runs the command line again. The new process gets the original environment and working
  directory, and the members to rejoin in `FDN_REJOIN`.
- If the stop hangs, the timer of `begin` forces the exit or the `exec`.
- A stop signal clears `is_wanted`, and the process exits without a restart.

After a node's failure, `on_failure` ends a process that a thread keeps from exiting.
"""

import atexit
import contextlib
import json
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Literal, TypeAlias

from fdn.errors import Error, exit_status

__all__ = (
    "RESTARTERS",
    "RESTART_STATUS",
    "SUPERVISED",
    "WATCHDOG",
    "ProcessRestarter",
    "RestartMethod",
    "is_supervised",
    "start_systemd_keepalives",
)

RestartMethod: TypeAlias = Literal["", "exec", "supervisor"]

RESTART_STATUS: Final = 75  # EX_TEMPFAIL: a failure, so that systemd's `Restart=on-failure` applies
SUPERVISED: Final = "FDN_SUPERVISED"
_EXIT_TIMEOUT_S: Final = 30.0  # after the node's failure, a slower exit counts as blocked
_REJOIN: Final = "FDN_REJOIN"
WATCHDOG: Final = "FDN_WATCHDOG"  # the id of a parent `fdn run`, and the descriptor of its pipe for heartbeats


def is_supervised() -> bool:
    """Return whether the environment promises that a supervisor starts this process again."""
    return os.environ.get(SUPERVISED, "").strip(" \"'").lower() not in ("", "0", "false", "no", "off")


def start_systemd_keepalives() -> None:
    """If the unit has `WatchdogSec=`, send keep-alives from a thread. A frozen process sends none."""
    address, every_us = os.environ.get("NOTIFY_SOCKET", ""), os.environ.get("WATCHDOG_USEC", "")
    if not (address and every_us.isdecimal() and int(every_us)):
        return
    if os.environ.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return
    import socket

    def feed() -> None:
        target = "\0" + address[1:] if address.startswith("@") else address
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            while True:
                with contextlib.suppress(OSError):
                    sender.sendto(b"WATCHDOG=1", target)
                # three keep-alives in each watchdog period
                time.sleep(int(every_us) / 3e6)

    threading.Thread(target=feed, name="fdn-watchdog", daemon=True).start()


class ProcessRestarter:
    """Ends this process so that it restarts. Create it before the apps load, so that their exit hooks run first.

    Args:
        may_exec: Whether the process may run its command line again if it has no supervisor.

    Attributes:
        method: How the process restarts: `supervisor` or `exec`. Empty if it cannot restart.
        is_wanted: Whether a restart has begun, and no stop signal has overruled it.
        arguments: Extra arguments for the command line of the next process.
        environment: The environment variables of the next process.
        former_members: The addresses of the members that the previous process knew. A node without seeds joins them.
        is_loop_closed: Clear while the node's event loop is open.
        after_stop: Runs when the node has stopped gracefully for a restart, and has closed its files.
    """

    def __init__(self, *, may_exec: bool) -> None:
        self.method: RestartMethod = "supervisor" if is_supervised() else "exec" if may_exec else ""
        self.is_wanted = False
        self.arguments: list[str] = []
        self.former_members = os.environ.pop(_REJOIN, "").split()
        self.after_stop: Callable[[], None] = lambda: None
        self.is_loop_closed = threading.Event()
        self.is_loop_closed.set()
        # Descendants inherit the variable, but not the pipe. So only a direct child of the named parent uses the
        # descriptor.
        parent, _, descriptor = os.environ.get(WATCHDOG, "").partition(":")
        self._pipe = int(descriptor) if parent == str(os.getppid()) and descriptor.isdecimal() else None
        if self._pipe is not None:
            os.set_inheritable(self._pipe, False)
            os.set_blocking(self._pipe, False)
        start_systemd_keepalives()
        self._has_failed = False
        self.environment = dict(os.environ)
        self._folder = ""
        self._pid = os.getpid()
        if self.method == "exec":
            with contextlib.suppress(OSError):
                self._folder = os.getcwd()
            atexit.register(self._at_exit)

    @property
    def has_watchdog(self) -> bool:
        """Whether a parent `fdn run` listens to `beat`."""
        return self._pipe is not None

    def beat(self, message: Mapping[str, object]) -> None:
        """Send a heartbeat to `fdn.hosting.processes.watchdog`. An empty message ends the watch."""
        if self._pipe is not None:
            with contextlib.suppress(OSError):
                os.write(self._pipe, json.dumps(message).encode() + b"\n")

    def begin(self, limit_s: float, members: Sequence[str]) -> None:
        """Record that the node is stopping for a restart. After `limit_s`, end the process even if it hangs."""
        self.is_wanted = True
        self.environment[_REJOIN] = " ".join(members)
        timer = threading.Timer(limit_s, self._end)
        timer.daemon = True
        timer.start()

    def on_failure(self, error: Exception) -> None:
        """End the process if a thread or task blocks the loop's close or the interpreter's shutdown for 30 s.

        A supervisor restarts only a process that has ended. A program that catches the error may run on between the
        close and the shutdown.
        """
        if self._has_failed:
            return
        self._has_failed = True
        is_exiting = threading.Event()

        def watch_exit() -> None:
            if self.is_loop_closed.wait(_EXIT_TIMEOUT_S):
                is_exiting.wait()
                time.sleep(_EXIT_TIMEOUT_S)
            text = f"error: a thread or task blocks the exit of the stopped node, so the process ends now: {error}\n"
            with contextlib.suppress(OSError):
                os.write(2, text.encode(errors="replace"))
            os._exit(exit_status(error) if isinstance(error, Error) else Error.code)

        with contextlib.suppress(RuntimeError):  # no thread can start, and the node's error matters more
            # The hooks of `atexit` run only after all threads have ended.
            threading._register_atexit(is_exiting.set)  # type: ignore[attr-defined]
            threading.Thread(target=watch_exit, name="fdn-exit", daemon=True).start()

    def _at_exit(self) -> None:
        if self.is_wanted and os.getpid() == self._pid:
            for stream in (sys.stdout, sys.stderr):
                with contextlib.suppress(OSError, ValueError):
                    stream.flush()
            self._end()

    def _end(self) -> None:
        """Run the command line again, or exit with `RESTART_STATUS`. It takes no lock: hung user code may hold any."""
        if not self.is_wanted:
            return
        if self.method == "exec":
            try:
                os.chdir(self._folder or ".")
                os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:], *self.arguments], self.environment)
            except OSError as error:
                os.write(2, f"error: the node cannot start again: {error}\n".encode())
        os._exit(RESTART_STATUS)


RESTARTERS: Final[weakref.WeakKeyDictionary[object, ProcessRestarter]] = weakref.WeakKeyDictionary()
