"""The process-wide session of `fdn.foundation`: the node that serves the 1.x API, and the state of its services.

The first call starts a session, as the start of the OTP application does in Elixir. After `stop`, the services are
unavailable until `start`.
"""

import atexit
import contextlib
import functools
import os
import threading
from collections.abc import Callable, Mapping
from typing import Any, Final, ParamSpec, TypeVar

from fdn import errors
from fdn.foundation import process_registry
from fdn.foundation.pids import Pid
from fdn.foundation.results import Err, catalogued, failure
from fdn.foundation.values import monotonic_timestamp
from fdn.settings import Settings
from fdn.settings.fields import TEMPORARY
from fdn.sync.node import Node

__all__ = ("SERVICES", "FoundationSession", "available", "current", "running", "served", "start", "stop", "translated")

P = ParamSpec("P")
T = TypeVar("T")

SERVICES: Final = ("config_server", "event_store", "telemetry_service")  # their names in the namespace `production`

_ERROR_TYPES: Final[Mapping[type, str]] = {
    errors.BadRequest: "invalid_input",
    errors.ConfigError: "invalid_config_value",
    errors.Conflict: "constraint_violation",
    errors.Corrupt: "data_corruption",
    errors.DeadlineExceeded: "timeout",
    errors.Denied: "authentication_failed",
    errors.NotFound: "data_not_found",
    errors.Overloaded: "resource_exhausted",
    errors.RemoteError: "external_service_error",
    errors.Unreachable: "network_error",
}


class _ShutDown(errors.Error):
    """A service was used after `Foundation.shutdown`."""

    _stored_name = "fdn.foundation.session:_ShutDown"


class FoundationSession:
    """One run of the 1.x services.

    Attributes:
        node: The node that does the work.
        options: The `config` option of `initialize`.
        test_mode: Whether `reset_state` is allowed.
        settings: The settings that `initialize` got for the node.
        cleanup: The callbacks that run when the session ends.
        ended: An event that is set when the session ends.
    """

    def __init__(self, node: Node, options: Mapping[str, Any], test_mode: bool, cleanup: contextlib.ExitStack) -> None:
        self.node = node
        self.name: str = node.name
        self.options = options
        self.test_mode = test_mode
        self.settings: Mapping[str, Any] = {}
        self.started_ms = monotonic_timestamp()
        self.cleanup = cleanup
        self.ended = threading.Event()
        self._states: dict[Any, Any] = {}
        self._lock = threading.RLock()

    def state(self, kind: Callable[["FoundationSession"], T]) -> T:
        """Return the session's state object for the factory `kind`. The first use creates it as `kind(session)`."""
        if kind not in self._states:
            with self._lock:
                if kind not in self._states:
                    self._states[kind] = kind(self)
        found: T = self._states[kind]
        return found

    def on_end(self, close: Callable[[], object]) -> None:
        """Call `close` when the session ends. The node may have stopped by then."""
        self.cleanup.callback(_quietly, close)


class _ServicePid(Pid):
    """Stands for a 1.x service in the registry. It has no thread, and lives as long as its session."""

    def __init__(self, session: FoundationSession) -> None:
        super().__init__(None)
        self._session = session

    def is_alive(self) -> bool:
        return running() is self._session


_lock: Final = threading.RLock()
_session: FoundationSession | None = None
_is_shut_down = False


def start(
    node: Node | None = None, options: Mapping[str, Any] | None = None, test_mode: bool = False, **settings: Any
) -> FoundationSession:
    """Start a session on `node`, or on a new node with `settings`. A running session stays as it is."""
    global _session, _is_shut_down
    with _lock:
        if _session is not None and running() is None:
            stop()
        if _session is None:
            cleanup = contextlib.ExitStack()
            if not (settings.get("settings", Settings()).data_dir or settings.get("stateless")):
                settings = {"data_dir": TEMPORARY} | settings  # the state of the 1.x services ends with their process
            node = node or cleanup.enter_context(Node(**settings))
            node._check()
            _session = FoundationSession(node, options or {}, test_mode, cleanup)
            for name in SERVICES:
                process_registry.register("production", name, _ServicePid(_session))
        _is_shut_down = False
        return _session


def stop() -> None:
    """End the session. A node that the program has passed to `start` keeps running."""
    global _session, _is_shut_down
    with _lock:
        ending, _session, _is_shut_down = _session, None, True
    if ending is not None:
        ending.ended.set()
        ending.cleanup.close()


def running() -> FoundationSession | None:
    """Return the session if its node runs. This function starts nothing."""
    session = _session
    return None if session is None or session.node._is_ending else session


def current() -> FoundationSession:
    """Return the session, and start it at the first use. Raises `fdn.Error` after a shutdown."""
    if (session := running()) is not None:
        return session
    with _lock:
        if running() is None and (_is_shut_down or _session is not None):
            raise _ShutDown("Foundation is shut down", hint="call Foundation.initialize()")
        return start()


def available() -> bool:
    """Return whether the services are available. The first use starts them."""
    try:
        current()
    except errors.Error:
        return False
    return True


def served(code: int | None = 2102) -> Callable[[Callable[P, T]], Callable[P, T | Err]]:
    """Make a function return fdn's exceptions as an `Err`. `code` is that of `service_unavailable` after a shutdown."""

    def decorate(function: Callable[P, T]) -> Callable[P, T | Err]:
        @functools.wraps(function)
        def call(*arguments: P.args, **options: P.kwargs) -> T | Err:
            try:
                return function(*arguments, **options)
            except _ShutDown as error:
                return failure(
                    "service_unavailable", code, str(error), "high", "system.initialization", hint=error.hint
                )
            except errors.Error as error:
                return translated(error)

        return call

    return decorate


def translated(error: errors.Error) -> Err:
    """Return the catalogue's error for an exception of fdn. The context holds the exception and its hint."""
    types = (_ERROR_TYPES[kind] for kind in type(error).__mro__ if kind in _ERROR_TYPES)
    context = {"exception": error, "hint": error.hint}
    return Err(catalogued(next(types, "service_unavailable"), str(error), context=context))


def _quietly(close: Callable[[], object]) -> None:
    with contextlib.suppress(errors.Error):
        close()


@atexit.register
def _stop_at_exit() -> None:
    if _session is not None and _session.node._pid == os.getpid():
        stop()
