"""Compares a benchmark's figures with those of a saved run."""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from fdn.errors import ConfigError
from fdn.values.text_files import decode

__all__ = ("compare", "load", "rates")

_RAW_DATA_KEYS: Final = frozenset({"rounds", "rows"})  # the raw data behind the medians, which is not compared


def load(path: Path) -> dict[str, Any]:
    """Read a saved benchmark result.

    Raises:
        ConfigError: The file cannot be read, or holds no benchmark result.
    """
    try:
        result = json.loads(decode(path.read_bytes(), str(path)))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path} cannot be read: {error}", hint="make one with --save") from error
    if not isinstance(result, dict) or not rates(result):
        raise ConfigError(f"{path} is not a result of `fdn bench`", hint="make one with --save")
    return result


def rates(result: Mapping[str, Any]) -> dict[str, float]:
    """Return every rate of a result by its dotted path. A rate is a number whose path contains `_per_s`."""
    return dict(_rates(result, ""))


def compare(result: Mapping[str, Any], baseline: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return one row for each rate that both results have: the old value, the new value, and their ratio."""
    now = rates(result)
    return [
        {"figure": figure, "before": before, "now": now[figure], "ratio": round(now[figure] / before, 3)}
        for figure, before in rates(baseline).items()
        if figure in now and before
    ]


def _rates(value: Any, path: str) -> Iterator[tuple[str, float]]:
    if isinstance(value, Mapping):
        for key, inner in value.items():
            if key not in _RAW_DATA_KEYS:
                yield from _rates(inner, f"{path}.{key}" if path else str(key))
    elif isinstance(value, int | float) and "_per_s" in path:
        yield path, value
