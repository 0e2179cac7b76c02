"""The circuit breakers of Foundation 1.x: `Foundation.Infrastructure.CircuitBreaker`.

The 1.x API calls a breaker a *fuse*, and an open breaker *blown*. A 1.x breaker counts the failures of any function,
and closes again after a fixed time, without a half-open state. `fdn.Policy` has fdn's own breaker for calls, which uses
their failure rate.
"""

import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

from fdn.calls.sliding_counter import SlidingWindowCounter
from fdn.foundation import telemetry
from fdn.foundation.results import OK, Err, Ok, Result, failure
from fdn.foundation.session import FoundationSession, current, served
from fdn.foundation.values import valid_positive_integer

__all__ = ("execute", "get_status", "reset", "start_fuse_instance")

T = TypeVar("T")
_WINDOW_S: Final = 60.0
_lock: Final = threading.Lock()


class _Fuse:
    def __init__(self, tolerance: int, refresh_s: float) -> None:
        self.failures = SlidingWindowCounter(_WINDOW_S)
        self.open_until = 0.0
        self._tolerance = tolerance
        self._refresh_s = refresh_s

    def is_open(self) -> bool:
        return time.monotonic() < self.open_until

    def record_failure(self) -> bool:
        """Count a failure, and return whether it has opened the breaker."""
        with _lock:
            now = time.monotonic()
            if now < self.open_until:
                return False
            self.failures.add(now)
            if self.failures.total(now) <= self._tolerance:
                return False
            self.failures.clear()
            self.open_until = now + self._refresh_s
            return True


@served()
def start_fuse_instance(
    name: object, *, strategy: str = "standard", tolerance: int = 5, refresh: int = 60_000
) -> Result[None]:
    """Create a breaker, unless it exists. More than `tolerance` failures in a minute open it for `refresh` ms."""
    is_valid = type(tolerance) is int and tolerance >= 0 and valid_positive_integer(refresh)
    if not (isinstance(name, str) and strategy == "standard" and is_valid):
        _emit("fuse_install_failed", name=name)
        message = (
            f"name={name!r}, strategy={strategy!r}, tolerance={tolerance!r} and refresh={refresh!r} make no breaker"
        )
        return failure("circuit_breaker_install_failed", 5001, message, "high", name=name)
    fuse = _Fuse(tolerance, refresh / 1000)
    _emit("fuse_installed" if _fuses().setdefault(name, fuse) is fuse else "fuse_already_installed", name=name)
    return OK


@served()
def execute(name: str, operation: Callable[[], T], metadata: Mapping[str, Any] | None = None) -> Result[T]:
    """Call `operation` unless the breaker is open. Only an exception counts as a failure."""
    if not isinstance(name, str):
        return failure("invalid_input", 5009, f"the name is {name!r}; expected a string")
    if not callable(operation):
        return failure("invalid_input", 5010, f"the operation is {operation!r}; expected a function")
    labels = {**(metadata or {}), "name": name}
    if (fuse := _fuses().get(name)) is None:
        _emit("call_rejected", **labels | {"reason": "not_found"})
        return _not_found(name, 5005)
    if fuse.is_open():
        _emit("call_rejected", **labels | {"reason": "circuit_blown"})
        return failure("circuit_breaker_blown", 5004, f"the circuit breaker {name} is open", name=name)
    began = time.monotonic_ns()
    result: Result[T]
    try:
        result = Ok(operation())
    except (Exception, SystemExit) as error:
        code, message = 5003 if isinstance(error, Exception) else 5012, f"the protected operation failed: {error!r}"
        result = failure("protected_operation_failed", code, message, name=name, exception=error)
        if fuse.record_failure():
            _emit("state_change", name=name, new_state="blown")
    outcome = {"duration": (time.monotonic_ns() - began) // 1000, "status": "success" if result else "failed"}
    _emit("call_executed", **labels | outcome)
    return result


@served()
def get_status(name: str) -> str | Err:
    """Return `ok` or `blown`."""
    if not isinstance(name, str):
        return failure("invalid_input", 5011, f"the name is {name!r}; expected a string")
    fuse = _fuses().get(name)
    return _not_found(name, 5007) if fuse is None else "blown" if fuse.is_open() else "ok"


@served()
def reset(name: str) -> Result[None]:
    """Close the breaker, and forget its failures."""
    if (fuse := _fuses().get(name)) is None:
        return _not_found(name, 5013)
    with _lock:
        fuse.failures.clear()
        fuse.open_until = 0.0
    _emit("state_change", name=name, new_state="reset")
    return OK


def _table(session: FoundationSession) -> dict[str, _Fuse]:
    return {}


def _fuses() -> dict[str, _Fuse]:
    return current().state(_table)


def _not_found(name: str, code: int) -> Err:
    return failure("circuit_breaker_not_found", code, f"no circuit breaker is named {name}", name=name)


def _emit(event: str, /, **metadata: Any) -> None:
    telemetry.emit_counter(["foundation", "foundation", "infra", "circuit_breaker", event], metadata)
