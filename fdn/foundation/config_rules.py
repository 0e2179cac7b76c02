"""The defaults and validation rules of Foundation 1.x configuration: `ConfigLogic` and `ConfigValidator`.

All functions are pure. `fdn.foundation.config` applies them to the running configuration.
"""

import copy
import functools
import math
import operator
import re
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from fdn.foundation.results import OK, Err, Ok, Result, failure
from fdn.foundation.values import deep_merge, put_nested, valid_positive_integer

__all__ = (
    "DEFAULTS",
    "ConfigStruct",
    "build_config",
    "check_update",
    "diff_configs",
    "get_config_value",
    "leaves",
    "merge_env_config",
    "merge_opts_config",
    "reset_config",
    "updatable_path",
    "updatable_paths",
    "update_config",
    "validate",
)

DEFAULTS: Final[Mapping[str, Any]] = {
    "ai": {
        "provider": "mock",
        "api_key": None,
        "model": "gpt-4",
        "analysis": {"max_file_size": 1_000_000, "timeout": 30_000, "cache_ttl": 3600},
        "planning": {"default_strategy": "balanced", "performance_target": 0.01, "sampling_rate": 1.0},
    },
    "capture": {
        "ring_buffer": {
            "size": 1024,
            "max_events": 1000,
            "overflow_strategy": "drop_oldest",
            "num_buffers": "schedulers",
        },
        "processing": {"batch_size": 100, "flush_interval": 50, "max_queue_size": 1000},
        "vm_tracing": {
            "enable_spawn_trace": True,
            "enable_exit_trace": True,
            "enable_message_trace": False,
            "trace_children": True,
        },
    },
    "storage": {
        "hot": {"max_events": 100_000, "max_age_seconds": 3600, "prune_interval": 60_000},
        "warm": {"enable": False, "path": "./foundation_data", "max_size_mb": 100, "compression": "zstd"},
        "cold": {"enable": False},
    },
    "interface": {"query_timeout": 10_000, "max_results": 1000, "enable_streaming": True},
    "dev": {"debug_mode": False, "verbose_logging": False, "performance_monitoring": True},
    "infrastructure": {
        "rate_limiting": {
            "default_rules": {
                "api_calls": {"scale": 60_000, "limit": 100},
                "db_queries": {"scale": 60_000, "limit": 500},
                "file_operations": {"scale": 1000, "limit": 10},
            },
            "enabled": True,
            "cleanup_interval": 300_000,
        },
        "circuit_breaker": {
            "default_config": {"failure_threshold": 5, "recovery_time": 30_000, "call_timeout": 5000},
            "enabled": True,
        },
        "connection_pool": {"default_config": {"size": 10, "max_overflow": 5, "strategy": "lifo"}, "enabled": True},
    },
}
_UPDATABLE: Final = (
    *("ai.planning.sampling_rate", "ai.planning.performance_target"),
    *("capture.processing.batch_size", "capture.processing.flush_interval"),
    *("interface.query_timeout", "interface.max_results"),
    *("dev.debug_mode", "dev.verbose_logging", "dev.performance_monitoring"),
    *(f"infrastructure.{each}.enabled" for each in ("rate_limiting", "circuit_breaker", "connection_pool")),
    "infrastructure.rate_limiting.cleanup_interval",
)
_CODES: Final = {
    "validation_failed": (1001, "medium"),
    "invalid_config_value": (1002, "medium"),
    "constraint_violation": (1003, "high"),
    "range_error": (1004, "high"),
}
_SUSPICIOUS: Final = re.compile(
    r"^(Elixir\.)?(System|File|Code|Process|Node|Kernel)$|^__|\.\.[/\\]|<script|javascript:|;|--|\bdrop\s+table\b",
    re.IGNORECASE,
)
_PATH_MAX: Final = 50
_DEPTH_MAX: Final = 20
_TEXT_BYTES_MAX: Final = 1_000_000

_Rule = tuple[str, str, Callable[[Any], bool]]  # the error type, the expectation as text, and its predicate


def _one_of(*names: str) -> _Rule:
    return "invalid_config_value", f"one of {', '.join(names)}", lambda value: value in names


def _is_within(value: Any, high: float) -> bool:
    return type(value) in (int, float) and 0 <= value <= high and value != math.inf


_RULES: Final[Mapping[str, _Rule]] = {
    "ai.provider": _one_of("mock", "openai", "anthropic", "gemini"),
    "ai.api_key": ("validation_failed", "a string or None", lambda value: isinstance(value, str | None)),
    "ai.planning.default_strategy": _one_of("fast", "balanced", "thorough"),
    "ai.planning.performance_target": ("constraint_violation", "0 or more", lambda value: _is_within(value, math.inf)),
    "ai.planning.sampling_rate": ("range_error", "a number from 0 to 1", lambda value: _is_within(value, 1)),
    "capture.ring_buffer.overflow_strategy": _one_of("drop_oldest", "drop_newest", "block"),
    "capture.ring_buffer.num_buffers": (
        "validation_failed",
        '"schedulers" or a positive integer',
        lambda value: value == "schedulers" or valid_positive_integer(value),
    ),
    "storage.warm.compression": _one_of("none", "gzip", "zstd"),
    "storage.cold.enable": ("validation_failed", "False", lambda value: value is False),
    "infrastructure.connection_pool.default_config.max_overflow": (
        "validation_failed",
        "an integer from 0",
        lambda value: type(value) is int and value >= 0,
    ),
    "infrastructure.connection_pool.default_config.strategy": _one_of("lifo", "fifo"),
}
# The rule of every other path follows from the type of its default.
_RULE_BY_TYPE: Final[Mapping[type, _Rule]] = {
    bool: ("validation_failed", "True or False", lambda value: isinstance(value, bool)),
    int: ("validation_failed", "a positive integer", valid_positive_integer),
    str: ("validation_failed", "a string", lambda value: isinstance(value, str)),
}


class ConfigStruct(dict[str, Any]):
    """`Foundation.Types.Config`: nested dicts. The sections are also attributes, as in `config.ai["provider"]`."""

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None

    @classmethod
    def new(cls, overrides: Mapping[str, Any] | None = None, /, **more: Any) -> "ConfigStruct":
        """Return the defaults, deeply merged with the overrides."""
        return cls(deep_merge(copy.deepcopy(DEFAULTS), dict(overrides or {}, **more)))

    def fetch(self, key: str) -> Result[Any]:
        """Return a section, or a bare `Err`."""
        return Ok(self[key]) if key in self else Err()

    def get_and_update(self, key: str, function: Callable[[Any], tuple[Any, Any]]) -> tuple[Any, "ConfigStruct"]:
        """Call `function(section)` for a result and a new section. Return the result and an updated copy."""
        result, section = function(self.get(key))
        return result, ConfigStruct({**self, key: section})


def leaves(tree: Mapping[str, Any], above: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield the path and the value of each leaf."""
    for key, value in tree.items():
        yield from leaves(value, (*above, key)) if isinstance(value, Mapping) else [((*above, key), value)]


def updatable_paths() -> list[list[str]]:
    """Return the 13 paths that can change at run time."""
    return [path.split(".") for path in _UPDATABLE]


def updatable_path(path: object) -> bool:
    """Return whether the path can change at run time."""
    return isinstance(path, list | tuple) and list(path) in updatable_paths()


def get_config_value(config: Mapping[str, Any], path: Sequence[Any]) -> Result[Any]:
    """Return the value at `path`. A stored None is a value."""
    if not isinstance(path, list | tuple):
        return failure(
            "invalid_path", None, f"the path is {path!r}; expected a list", "medium", "config.access", path=path
        )
    value: Any = config
    for key in path:
        if not (isinstance(value, Mapping) and isinstance(key, str) and key in value):
            return failure(
                "config_path_not_found", None, f"{list(path)} is no path", "medium", "config.access", path=path
            )
        value = value[key]
    return Ok(value)


def update_config(config: Mapping[str, Any], path: Sequence[str], value: Any) -> Result[ConfigStruct]:
    """Return a changed copy, if `check_update` allows the change and the copy is valid."""
    if isinstance(checked := check_update(path, value), Err):
        return checked
    changed = ConfigStruct(put_nested(config, path, value))
    checked = validate(changed)
    return checked if isinstance(checked, Err) else Ok(changed)


def check_update(path: Sequence[Any], value: Any) -> Result[None]:
    """Check, in this order: the path's security, the value's security, that the path is updatable, and the value."""
    if len(path) > _PATH_MAX or not all(isinstance(key, str) and not _SUSPICIOUS.search(key) for key in path):
        return failure("security_violation", 1000, "the path is not allowed", "high", "config.security", path=path)
    if not _is_harmless(value, _DEPTH_MAX):
        message = "the value is code, is too long, or is nested too deeply"
        return failure("security_violation", 1005, message, "high", "config.security", path=path)
    if not updatable_path(path):
        context = {"path": path, "allowed_paths": updatable_paths()}
        message = f"{'.'.join(path)} cannot change at run time"
        return failure("config_update_forbidden", None, message, "medium", "config.access", **context)
    return _check(path, Ok(value))


def validate(config: Mapping[str, Any]) -> Result[None]:
    """Check every value. The options of a disabled warm storage are not checked."""
    is_warm = get_config_value(config, ["storage", "warm", "enable"]) != Ok(False)
    for path, _ in leaves(DEFAULTS):
        if (is_warm or path[:2] != ("storage", "warm")) and not (
            checked := _check(path, get_config_value(config, path))
        ):
            return checked
    return OK


def merge_env_config(config: Mapping[str, Any], environment: Mapping[str, Any]) -> ConfigStruct:
    """Merge the known sections deeply. Other keys are ignored."""
    return ConfigStruct(deep_merge(config, {key: each for key, each in dict(environment).items() if key in DEFAULTS}))


def merge_opts_config(config: Mapping[str, Any], options: Mapping[str, Any]) -> ConfigStruct:
    """Put the options at the top level, without a merge."""
    return ConfigStruct({**config, **dict(options)})


def build_config(options: Mapping[str, Any] | None = None) -> Result[ConfigStruct]:
    """Return the defaults with the options, if the result is valid."""
    config = ConfigStruct.new(options)
    checked = validate(config)
    return checked if isinstance(checked, Err) else Ok(config)


def reset_config() -> ConfigStruct:
    """Return the built-in defaults."""
    return ConfigStruct.new()


def diff_configs(old: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
    """Return the changed values as nested dicts. Each leaf has `old`, `new` and `path`."""
    before, after = dict(leaves(old)), dict(leaves(new))
    changes: dict[str, Any] = {}
    for path in before | after:
        if before.get(path) != after.get(path):
            changes = put_nested(changes, path, {"old": before.get(path), "new": after.get(path), "path": list(path)})
    return changes


def _check(path: Sequence[str], found: Result[Any]) -> Result[None]:
    name = ".".join(path)
    error_type, expected, holds = (
        _RULES.get(name) or _RULE_BY_TYPE[type(functools.reduce(operator.getitem, path, DEFAULTS))]
    )
    if isinstance(found, Ok) and holds(found.value):
        return OK
    shown = "missing" if isinstance(found, Err) else "invalid" if name == "ai.api_key" else repr(found.value)
    code, severity = _CODES[error_type]
    return failure(
        error_type, code, f"{name} is {shown}; expected {expected}", severity, "config.validation", path=list(path)
    )


def _is_harmless(value: Any, depth: int) -> bool:
    """Return whether the value holds no callable, no module and no oversized text, and nests at most `depth` levels."""
    if isinstance(value, str | bytes):
        return len(value.encode(errors="replace") if isinstance(value, str) else value) <= _TEXT_BYTES_MAX
    if isinstance(value, Mapping | list | tuple):
        inner = value.values() if isinstance(value, Mapping) else value
        return depth > 0 and all(_is_harmless(each, depth - 1) for each in inner)
    return not (callable(value) or isinstance(value, types.ModuleType))
