"""Health check declarations: what to check, how often, and how many results change the health."""

import math
import os.path
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from fdn.errors import ConfigError
from fdn.values.durations import to_seconds

__all__ = ("Check", "CheckSpec", "checks_of")

CheckSpec: TypeAlias = "str | Callable[..., Any] | Check"
_SCHEMES: Final = ("call", "http", "https", "script", "tcp")
_INTERVAL_S_MIN: Final = 0.01
_CHECKS_MAX: Final = 16  # per service


@dataclass(frozen=True)
class Check:
    """A health check of a service.

    A check is a function or one of these strings:

    - `call:METHOD` calls the service's method without arguments, through its normal queue. `call:` calls a function
      service.
    - `tcp:HOST:PORT` opens a connection. `tcp:` uses the service's `endpoint`.
    - `http://HOST:PORT/PATH` (or https) passes on 2xx, warns on 429, and is critical otherwise. `http:/PATH` uses
      the service's `endpoint`.
    - `script:COMMAND` runs a program without a shell. Exit status 0 passes, 1 warns, and any other status is critical.
    - `heartbeat` expects regular calls of `node.registry.beat(SERVICE)`.

    Attributes:
        what: A check string, or an async or non-blocking function. The function may return `fdn.Health`. False or an
            exception is critical; other results pass.
        every: The interval between checks, or a heartbeat's longest silence. Checks run five times as often while
            results contradict the current health.
        timeout: The time after which one check fails.
        fall: The number of consecutive worse results that lower the health.
        rise: The number of consecutive better results that raise the health.
        readiness: Make this a readiness check. A failure then stops new work without changing the health.
        name: A human-readable name. None uses `what`.

    Raises:
        ConfigError: A field is invalid.
    """

    what: str | Callable[..., Any]
    every: float | str = 5.0
    timeout: float | str = 2.0
    fall: int = 3
    rise: int = 2
    readiness: bool = False
    name: str = ""

    def __post_init__(self) -> None:
        every_s = to_seconds("every", self.every, error=ConfigError, longest=None, required=True)
        timeout_s = to_seconds("timeout", self.timeout, error=ConfigError, required=True)
        if not (_INTERVAL_S_MIN <= every_s < math.inf and timeout_s > 0 and min(self.fall, self.rise) >= 1):
            raise ConfigError(
                f"{self} is not possible",
                hint=f"expected every of at least {_INTERVAL_S_MIN} s, a timeout above 0, fall and rise of at least 1",
            )
        object.__setattr__(self, "every", every_s)
        object.__setattr__(self, "timeout", timeout_s)
        if not callable(self.what):
            _check_text(self.what)
        if not self.name:
            object.__setattr__(self, "name", _name_of(self.what))

    @property
    def every_s(self) -> float:
        """The check interval in seconds."""
        return float(self.every)

    @property
    def timeout_s(self) -> float:
        """The check timeout in seconds."""
        return float(self.timeout)

    @property
    def scheme(self) -> str:
        """`call`, `tcp`, `http`, `https`, `script` or `heartbeat`; empty for a function."""
        return self.what.partition(":")[0] if isinstance(self.what, str) else ""


def checks_of(service: str, specs: Sequence[CheckSpec]) -> tuple[Check, ...]:
    """Validate a service's declared checks, and wrap each plain string or function in a `Check`.

    Raises:
        ConfigError: A check is invalid, there are too many, or two have the same name.
    """
    if isinstance(specs, str | Check) or callable(specs):
        raise ConfigError(f"service {service!r}: checks={specs!r}", hint="expected a list")
    checks = tuple(one if isinstance(one, Check) else Check(one) for one in specs)
    if len(checks) > _CHECKS_MAX:
        raise ConfigError(f"service {service!r} has {len(checks)} checks", hint=f"expected at most {_CHECKS_MAX}")
    names = [check.name for check in checks]
    twice = next((name for name in names if names.count(name) > 1), None)
    if twice is not None:
        raise ConfigError(f"service {service!r} has two checks {twice!r}", hint="give one a `name`")
    return checks


def _name_of(what: str | Callable[..., Any]) -> str:
    if not isinstance(what, str):
        return str(getattr(what, "__name__", "function"))
    if what.startswith("script:"):
        import shlex

        return os.path.basename(shlex.split(what.partition(":")[2])[0])
    return what.rstrip(":")


def _check_text(what: object) -> None:
    import shlex
    from urllib.parse import urlsplit

    if what == "heartbeat":
        return
    scheme, colon, rest = what.partition(":") if isinstance(what, str) else ("", "", "")
    if not colon or scheme not in _SCHEMES:
        raise ConfigError(
            f"check {what!r} is invalid", hint="expected a function, call:, tcp:, http:, https:, script: or heartbeat"
        )
    try:
        if scheme == "script" and not shlex.split(rest):
            raise ValueError("expected a command")
        if scheme == "tcp" and rest:
            address = urlsplit(f"//{rest}")
            if not address.hostname or not address.port:
                raise ValueError("expected HOST:PORT")
        if scheme in ("http", "https") and rest.startswith("//"):
            address = urlsplit(f"{scheme}:{rest}")
            if not address.hostname or (address.port is not None and not address.port):
                raise ValueError("expected http://HOST:PORT/PATH")
        elif scheme in ("http", "https") and not rest.startswith("/"):
            raise ValueError("expected http://HOST:PORT/PATH, or http:/PATH for the service's endpoint")
    except ValueError as error:
        raise ConfigError(f"check {what!r}: {error}") from None
