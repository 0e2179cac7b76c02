"""The shared code of soaks and benchmarks: the command line, the report, and the verdict.

A run returns its result as plain values. Its module's `verdict` is a pure function from that result to the misses.
This module needs only the standard library.
"""

import argparse
import json
import math
import statistics
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

__all__ = (
    "MEASURED",
    "NONE",
    "SOME",
    "Misses",
    "RunParser",
    "Target",
    "Targets",
    "announce",
    "at_least",
    "at_most",
    "below",
    "equal",
    "exit_status",
    "report",
    "say",
    "table",
    "with_range",
)

Misses = dict[str, str]  # the name of each missed target, and a sentence that says why

_Figures = TypeVar("_Figures")

_STANDARD_OUTPUT: Final = Path("-")
_CELL_WIDTH_MAX: Final = 32  # a longer cell gets a line of its own below its row


class Target(NamedTuple):
    """A condition on one figure, and its wording."""

    expected: str
    is_met: Callable[[Any], object]


MEASURED: Final = Target("any figure", lambda value: True)
NONE: Final = Target("none", lambda value: not value)
SOME: Final = Target("some", bool)


def equal(wanted: object) -> Target:
    """Demand exactly `wanted`."""
    return Target(f"{wanted}", lambda value: value == wanted)


def at_least(limit: float) -> Target:
    """Demand `limit` or more."""
    return Target(f"at least {limit:g}", lambda value: value >= limit)


def at_most(limit: float) -> Target:
    """Demand `limit` or less."""
    return Target(f"at most {limit:g}", lambda value: value <= limit)


def below(limit: float) -> Target:
    """Demand less than `limit`."""
    return Target(f"less than {limit:g}", lambda value: value < limit)


class Targets:
    """A verdict. A figure that is absent, None or NaN misses every target.

    Args:
        targets: By the figure's path, such as `rows.*.lost`. A `*` stands for every item, and demands at least one.
    """

    def __init__(self, targets: Mapping[str, Target]) -> None:
        self._targets = targets

    def __call__(self, result: Any) -> Misses:
        """Return the targets that `result` misses."""
        misses = {}
        for pattern, target in self._targets.items():
            for path, value in _figures(result, pattern.split("."), ()):
                if value is None or (isinstance(value, float) and math.isnan(value)):
                    misses[path] = f"{path} was not measured"
                elif not target.is_met(value):
                    misses[path] = f"{path} is {value!r}; expected {target.expected}"
        return misses


def _figures(value: Any, keys: Sequence[str], path: tuple[str, ...]) -> Iterator[tuple[str, Any]]:
    if not keys:
        yield ".".join(path), value
    elif not value:
        yield ".".join((*path, *keys)), None
    elif keys[0] == "*":
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _figures(item, keys[1:], (*path, str(key)))
    else:
        yield from _figures(value.get(keys[0]), keys[1:], (*path, keys[0]))


class RunParser(argparse.ArgumentParser):
    """The parser of one command. The option `json` is the `destination` of `report`.

    Args:
        command: The words after `python3 -m tools`.
        description: The text of `--help`. A text with line breaks keeps them.
        json_file: Whether `--json` takes a file name. Otherwise it is a switch.
    """

    def __init__(self, command: str, description: str | None, *, json_file: bool = False) -> None:
        is_laid_out = "\n" in (description or "")
        formatter = argparse.RawDescriptionHelpFormatter if is_laid_out else argparse.HelpFormatter
        super().__init__(f"python3 -m tools {command}", description=description, formatter_class=formatter)
        if json_file:
            self.add_argument("--json", type=Path, metavar="FILE", help="write the result there; - is standard output")
        else:
            self.add_argument("--json", action="store_const", const=_STANDARD_OUTPUT, help="print JSON, not a table")

    def option(self, flag: str, default: Any, help: str, *, least: float | None = None, **more: Any) -> None:
        """Add an option that has the type of its default. The default False makes a switch."""

        def value(text: str) -> Any:
            parsed = type(default)(text)
            if least is not None and parsed < least:
                raise argparse.ArgumentTypeError(f"{text} is too small; expected at least {least:g}")
            return parsed

        if default is False:
            self.add_argument(flag, action="store_true", help=help)
        else:
            self.add_argument(flag, **{"type": value, "default": default, "help": f"{help} ({default})", **more})

    def names(self, flag: str, known: Collection[str], help: str, default: Collection[str] | None = None) -> None:
        """Add an option that takes some of the `known` names, separated by commas."""

        def names(text: str) -> tuple[str, ...]:
            chosen = tuple(text.replace(",", " ").split()) or (text,)
            if unknown := [name for name in chosen if name not in known]:
                raise argparse.ArgumentTypeError(f"{unknown[0]!r} is none of {', '.join(known)}")
            return chosen

        help = f"{help}: some of {', '.join(known)}"
        self.add_argument(flag, type=names, default=default, metavar="NAME,NAME", help=help)

    def new_folder(self) -> None:
        """Add `--folder`, which refuses a folder that exists."""

        def folder(text: str) -> Path:
            if Path(text).exists():
                raise argparse.ArgumentTypeError(f"{text} exists; name a new folder")
            return Path(text).resolve()

        self.add_argument("--folder", type=folder, help="keep logs, records and data in this new folder")


def say(text: str) -> None:
    """Print a line of progress to standard error."""
    print(text, file=sys.stderr, flush=True)


def announce(title: str, figures: _Figures) -> _Figures:
    """Print figures to standard error at once, so that a later crash does not lose them. Return the figures."""
    sys.stderr.write(f"{title}: {_text(figures)}\n")  # one write, because several threads may announce
    sys.stderr.flush()
    return figures


def with_range(ratios: Sequence[float]) -> str:
    """Format the median of some turns' ratios, and the range of several."""
    spread = f" ({min(ratios):.2f} to {max(ratios):.2f})" if len(ratios) > 1 else ""
    return f"{statistics.median(ratios):.2f}{spread}"


def table(result: Any) -> list[str]:
    """Lay a result out: one line for each figure, then one block of columns for each collection of records."""
    fields = dict(_fields(result, ()))
    figures = {name: value for name, value in fields.items() if not _records(value)}
    width = max(map(len, figures), default=0)
    lines = [f"{name:<{width}}  {_text(value)}" for name, value in figures.items()]
    for name, value in fields.items():
        if records := _records(value):
            lines += [*[""] * bool(lines), *_columns(name, records)]
    return lines


def _fields(value: Any, path: tuple[str, ...]) -> Iterator[tuple[str, Any]]:
    if value and isinstance(value, Mapping) and not _records(value):
        for key, inner in value.items():
            yield from _fields(inner, (*path, str(key)))
    else:
        yield ".".join(path), value


def _records(value: Any) -> Mapping[Any, Mapping[str, Any]]:
    """Return the items of a collection by key or number if all are mappings, and otherwise nothing."""
    items = dict(enumerate(value, 1)) if isinstance(value, list) else value
    is_records = isinstance(items, Mapping) and all(isinstance(item, Mapping) for item in items.values())
    return items if is_records else {}


def _columns(title: str, records: Mapping[Any, Mapping[str, Any]]) -> list[str]:
    keys = list(dict.fromkeys(key for record in records.values() for key in record))
    long = [key for key in keys if any(len(_text(it.get(key))) > _CELL_WIDTH_MAX for it in records.values())]
    short = [key for key in keys if key not in long]
    rows = [[title, *short], *([str(name), *(_text(it.get(key)) for key in short)] for name, it in records.items())]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for (name, *cells), record in zip(rows, [{}, *records.values()], strict=True):
        lines.append("  ".join([name.ljust(widths[0]), *map(str.rjust, cells, widths[1:])]))
        lines += [f"    {key}: {_text(record[key])}" for key in long if record.get(key)]
    return lines


def _text(value: Any) -> str:
    if isinstance(value, float):
        return f"{round(value, 5) or value:,}"
    if isinstance(value, Mapping):
        return ", ".join(f"{key} {_text(inner)}" for key, inner in value.items()) or "-"
    if isinstance(value, list | tuple):
        return ", ".join(map(_text, value)) or "-"
    return "-" if value is None else str(value)


def report(
    destination: Path | None,
    result: Any,
    misses: Misses,
    lay_out: Callable[[Any], Sequence[str]] = table,
    copy: Path | None = None,
) -> int:
    """Print a result and its misses, and return the exit status.

    Args:
        destination: A file for the JSON. With `-`, the JSON is printed instead of the table.
        copy: A further file for the JSON.
    """
    text = json.dumps(result, indent=2)
    print(text if destination == _STANDARD_OUTPUT else "\n".join(lay_out(result)))
    for file in (destination, copy):
        if file is not None and file != _STANDARD_OUTPUT:
            file.write_text(text + "\n", encoding="utf-8")
    return exit_status(misses)


def exit_status(misses: Misses) -> int:
    """Print each miss to standard error. Returns 1 if there is one."""
    sys.stdout.flush()
    for why in misses.values():
        say(f"MISSED: {why}")
    return 1 if misses else 0
