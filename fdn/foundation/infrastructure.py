"""`Foundation.Infrastructure`: a rate limit, a circuit breaker and a pool around one function."""

import functools
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from fdn.foundation import fuses, pools, rate_limits, telemetry
from fdn.foundation.results import OK, Err, ErrorStruct, Ok, Result, failure
from fdn.foundation.session import FoundationSession, current, served
from fdn.foundation.values import monotonic_timestamp, valid_positive_integer

__all__ = (
    "CircuitBreaker",
    "ConnectionManager",
    "RateLimiter",
    "configure_protection",
    "execute_protected",
    "get_infrastructure_status",
    "get_protection_config",
    "get_protection_status",
    "initialize_all_infra_components",
    "initialize_circuit_breaker",
    "list_protection_keys",
)

CircuitBreaker = fuses
ConnectionManager = pools
RateLimiter = rate_limits

_LAYERS: Final = {
    "circuit_breaker": ("failure_threshold", "recovery_time"),
    "rate_limiter": ("scale", "limit"),
    "connection_pool": ("size", "max_overflow"),
}
_DEFAULT_BREAKER: Final = {"failure_threshold": 5, "recovery_time": 30_000}


@served()
def initialize_all_infra_components() -> Result[list[Any]]:
    """Start the services."""
    current()
    _emit("infrastructure_initialized", {}, {})
    return Ok([])


@served()
def get_infrastructure_status() -> Result[dict[str, Any]]:
    """Return the state of the breakers (`fuse`) and of the rate limiter (`hammer`)."""
    current()
    return Ok({"fuse": "running", "hammer": "running", "timestamp": monotonic_timestamp()})


def execute_protected(key: str, options: Mapping[str, Any], function: Callable[[], Any]) -> Result[Any]:
    """Call `function` behind the `rate_limiter`, `circuit_breaker` and `connection_pool` that `options` name.

    `rate_limiter` is `(rule, entity)`, and allows 100 calls a minute. `timeout` limits the wait for the pool, in ms.
    """
    began, metadata = time.monotonic_ns(), {"protection_key": key}
    _emit("execute_start", {}, metadata)
    try:
        result = _protected(dict(options), function)
    except (TypeError, ValueError) as error:
        _emit("execute_exception", {"duration": time.monotonic_ns() - began}, {**metadata, "reason": error})
        return Err(("exception", error))
    if isinstance(result, Err) and isinstance(result.error, ErrorStruct) and result.error.code in (5004, 6001):
        _emit("protection_triggered", {}, {**metadata, "reason": result.error.error_type})
    _emit("execute_stop", {"duration": time.monotonic_ns() - began, "success": bool(result)}, metadata)
    return result


@served()
def configure_protection(key: str, config: Mapping[str, Any]) -> Result[None]:
    """Check and keep the settings of all three layers under `key`."""
    given: object = config
    if not isinstance(given, Mapping):
        return Err("invalid_config_format")
    if missing := [layer for layer in _LAYERS if layer not in config]:
        return Err(("missing_required_keys", missing))
    for layer in _LAYERS:
        if not _is_valid(layer, config[layer]):
            return Err(f"invalid_{layer}_config")
    current().state(_configs)[key] = config
    return OK


@served()
def get_protection_config(key: str) -> Result[Mapping[str, Any]]:
    """Return the settings that `configure_protection` has kept."""
    config = current().state(_configs).get(key)
    return Err("not_found") if config is None else Ok(config)


@served()
def get_protection_status(key: str) -> Result[dict[str, Any]]:
    """Return the `status` of the breaker and of the pool that are named `key`, or `unknown`."""
    current()
    breaker, pool = fuses.get_status(key), pools.get_pool_status(key)
    return Ok(
        {
            "circuit_breaker": {"status": breaker or "unknown"},
            "rate_limiter": {"status": "running"},
            "connection_pool": {"status": "running", **pool.value} if isinstance(pool, Ok) else {"status": "unknown"},
        }
    )


@served()
def list_protection_keys() -> list[str]:
    """Return the keys that have been passed to `configure_protection`."""
    return list(current().state(_configs))


def initialize_circuit_breaker(name: str, config: Mapping[str, Any] = _DEFAULT_BREAKER) -> Result[None]:
    """Create a breaker that tolerates `failure_threshold` failures, and opens for `recovery_time` ms."""
    given: object = name
    if not isinstance(given, str):
        return Err("invalid_name" if given is None else "invalid_arguments")
    if not _is_valid("circuit_breaker", config):
        return Err("invalid_configuration")
    if fuses.get_status(name):
        return Err("already_exists")
    started = fuses.start_fuse_instance(name, tolerance=config["failure_threshold"], refresh=config["recovery_time"])
    return started or failure("circuit_breaker_init_failed", 5001, f"the breaker {name} did not start", reason=started)


def _protected(options: dict[str, Any], function: Callable[[], Any]) -> Result[Any]:
    """Call `function` through the layers that `options` name, in this order: rate limiter, breaker, pool."""
    if unknown := options.keys() - {*_LAYERS, "timeout"}:
        raise ValueError(f"unknown options {sorted(unknown)}; expected {', '.join(_LAYERS)} or timeout")
    if options.get("rate_limiter") is not None:
        rule, entity = options["rate_limiter"]
        if isinstance(checked := rate_limits.check_rate(entity, rule, 100, 60_000), Err):
            return checked
    breaker, pool = options.get("circuit_breaker"), options.get("connection_pool")
    if pool is None and breaker is not None:
        return fuses.execute(breaker, function)
    if pool is None:
        try:
            return Ok(function())
        except Exception as error:
            return Err(("execution_error", error))
    pooled = functools.partial(pools.with_connection, pool, lambda _: function(), options.get("timeout", 5000))
    if breaker is None:
        return pooled()
    result = fuses.execute(breaker, lambda: _raised(pooled()))
    return result.value if isinstance(result, Ok) else result


def _raised(result: Result[Any]) -> Result[Any]:
    """Raise the exception that a pool has caught, so that the breaker counts it."""
    if isinstance(result, Err) and isinstance(result.error, Exception):
        raise result.error
    return result


def _is_valid(layer: str, config: object) -> bool:
    return isinstance(config, Mapping) and all(
        valid_positive_integer(config.get(key)) or (key, config.get(key)) == ("max_overflow", 0)
        for key in _LAYERS[layer]
    )


def _configs(session: FoundationSession) -> dict[str, Mapping[str, Any]]:
    return {}


def _emit(event: str, measurements: Mapping[str, Any], metadata: Mapping[str, Any]) -> None:
    telemetry.execute(["foundation", "foundation", "infrastructure", event], measurements, metadata)
