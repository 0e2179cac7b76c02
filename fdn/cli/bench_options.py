"""Options and result reporting that the `fdn bench` commands share.

A benchmark starts its own processes, and never measures a running cluster.
"""

import functools
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, UserPath, output_options, stacked, target_options
from fdn.cli.output import note
from fdn.values.units import parse_size

__all__ = (
    "BenchReporter",
    "bench_options",
    "check_duration",
    "disk_option",
    "note_ignored_settings",
    "number",
    "progress",
    "refuse_running_cluster",
    "refused_target_options",
    "save_option",
    "size",
)

_Command = TypeVar("_Command", bound=Callable[..., Any])
save_option = click.option(
    "--save", type=UserPath(path_type=Path), metavar="FILE", help="Write the result to this file as JSON."
)
disk_option = click.option(
    "--folder",
    type=UserPath(path_type=Path, exists=True, file_okay=False),
    help="Directory for temporary data; it selects the disk to measure.",
)


def size(text: str) -> int:
    """Parse a size in bytes, with an optional unit. Serves as the `type` of a click option."""
    try:
        return parse_size(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def refused_target_options(command: _Command) -> _Command:
    """Parse `--join`, `--context` and `--timeout` as hidden options, so that `refuse_running_cluster` can explain."""
    return target_options(command, is_hidden=True)


def bench_options(command: Callable[..., int]) -> Callable[..., int]:
    """Add the output options and `--save`, refuse a running cluster, and pass the `Invocation` first."""

    @functools.wraps(command)
    def checked(invocation: Invocation, /, **options: Any) -> int:
        refuse_running_cluster(invocation)
        return command(invocation, **options)

    return stacked(click.pass_obj(checked), output_options, refused_target_options, save_option)


def check_duration(seconds: float) -> None:
    """Refuse a `--duration` that is too short to measure, or too long to wait for."""
    if not 0.05 <= seconds <= 600:
        raise click.BadParameter(f"{seconds:g} s: expected 50ms to 600s", param_hint="--duration")


def refuse_running_cluster(invocation: Invocation) -> None:
    """Refuse options that point a benchmark at a running cluster.

    Raises:
        UsageError: `--join` or `--context` was given.
    """
    if invocation.join or invocation.context:
        raise click.UsageError(
            "this version measures processes of its own, not a running cluster: leave out --join and --context"
        )


def note_ignored_settings() -> None:
    """Print a note that lists the user's settings that a benchmark or a development soak ignores."""
    from fdn.settings.config_file import DEFAULT_FILES

    variables = sorted(name for name, value in os.environ.items() if name.startswith("FDN_") and value)
    if sources := [*variables, *(str(file) for file in DEFAULT_FILES if os.path.exists(file))]:
        note(
            f"note: this run has nodes and settings of its own, and ignores {', '.join(sources)}; "
            "`fdn soak` tests your cluster or your settings"
        )


class BenchReporter:
    """Prints a benchmark's result, saves it (`--save`) and compares it with a baseline (`--baseline`).

    Args:
        save: The file to write the result to as JSON, or None.
        baseline: A saved result to compare the rates with, or None.
        floor: The lowest acceptable ratio of a rate to its baseline.
    """

    def __init__(self, save: Path | None, baseline: dict[str, Any] | None = None, floor: float = 0.0) -> None:
        self._save = save
        self._baseline = baseline
        self._floor = floor

    @classmethod
    def from_options(cls, options: dict[str, Any]) -> "BenchReporter":
        """Build a reporter from the options `save`, `baseline` and `floor`, and remove them from `options`."""
        from fdn.bench.baseline import load

        save, baseline, floor = (options.pop(name) for name in ("save", "baseline", "floor"))
        if save is not None and not save.parent.is_dir():
            raise click.BadParameter(f"there is no folder {save.parent}", param_hint="--save")
        return cls(save, None if baseline is None else load(baseline), floor)

    def emit(self, invocation: Invocation, result: dict[str, Any], show: Callable[[], None]) -> int:
        """Save, print and compare the result, and return the exit status. `show` prints the form for people."""
        from fdn.bench.baseline import compare, rates

        if self._save is not None:
            self._save.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")
        rows = [] if self._baseline is None else compare(result, self._baseline)
        if invocation.is_json:
            invocation.emit(result if self._baseline is None else {**result, "baseline": rows})
        else:
            show()
            for row in rows:
                note(f"{row['figure']}: {row['before']:,.0f} before, {row['now']:,.0f} now ({row['ratio']:.2f})")
        is_missed = any(row["ratio"] < self._floor for row in rows)
        if self._baseline is not None and not rows:
            note(f"nothing was compared: this run has none of the rates {', '.join(rates(self._baseline))}")
            is_missed = True
        return ExitCode.TARGET_MISSED if is_missed else ExitCode.OK


def number(value: Any) -> str:
    """Format a number for a table cell."""
    return f"{value:,.2f}" if isinstance(value, float) and value < 1000 else f"{value:,.0f}"


def progress() -> Callable[[str], None]:
    """Return a callback that prints progress messages if standard error is a terminal."""
    return note if sys.stderr.isatty() else lambda text: None
