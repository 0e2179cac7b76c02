"""`fdn soak`: sends checked traffic through the user's cluster, or through local nodes with the user's settings.

The soak test itself is in `fdn.soak`. This module selects its target, shows progress and prints the report.
"""

import asyncio
import contextlib
import logging
import re
import signal
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, UserPath, cluster_options, duration
from fdn.cli.output import Column, note

if TYPE_CHECKING:  # imported at first use, because `--help` needs no node
    from fdn.soak.run import RunPlan, SoakRun, SoakTarget

__all__ = ("command",)

_DURATION_MAX_S: Final = 7 * 86_400
_RATE_MAX: Final = 1000
_LINE_EVERY_S: Final = 10.0  # interval of progress lines without a terminal
_BAR_WIDTH: Final = 20


def _number(text: str, unit: str, low: float, high: float) -> float:
    with contextlib.suppress(ValueError):
        if low <= (value := float(str(text).strip().removesuffix(unit))) <= high:
            return value
    raise click.BadParameter(f"{text!r}: expected {low:g} to {high:g}{unit}")


def rate(text: str) -> float:
    """Parse an option in operations per second."""
    return _number(text, "/s", 0.1, _RATE_MAX)


def percent(text: str) -> float:
    """Parse a percentage option. A value such as 0.99 could be meant as a fraction, and is refused."""
    return _number(text, "%", 2, 100)


@examples("fdn soak --duration 10m", "fdn soak --join 10.0.0.5:7400 --rate 100 --json", "fdn soak --config fdn.toml")
@click.command("soak")
@cluster_options
@click.option("--duration", "duration_s", type=duration, default="1m", help="The time of traffic, up to 7d.")
@click.option("--rate", type=rate, default="20", help=f"Operations a second, up to {_RATE_MAX}.")
@click.option(
    "--skip", multiple=True, metavar="KIND", help="Send no call, event, key, lock, barrier, task or workflow."
)
@click.option(
    "--grace", "grace_s", type=duration, default="1m", help="The longest wait for unfinished work at the end."
)
@click.option("--availability", type=percent, help="Exit with 10 if fewer first attempts succeed, such as 99.9%.")
@click.option("--bind", default="", metavar="ENDPOINT", help="The address of the soak's worker; members must reach it.")
@click.option(
    "--config", type=UserPath(path_type=Path), help="Start local nodes with these settings, and cause faults."
)
@click.option("--nodes", type=click.IntRange(3, 15), help="The number of local nodes (default 3).")
@click.option("--folder", type=UserPath(path_type=Path), help="Keep the records and logs in this new folder.")
@click.option("--remove", metavar="PREFIX", help="Only remove the names that a killed run has left.")
@click.pass_obj
def command(
    invocation: Invocation,
    /,
    skip: tuple[str, ...],
    availability: float | None,
    bind: str,
    config: Path | None,
    nodes: int | None,
    folder: Path | None,
    remove: str | None,
    **extent: Any,
) -> int:
    """Send checked traffic through a cluster, and report lost work and outages.

    Kill, freeze or upgrade nodes while it runs. The soak touches only names with its own prefix, and removes them, also
    after Ctrl-C. It exits with 1 if work was lost, doubled or unfinished.
    """
    from fdn.soak.run import RunPlan, SoakRun

    if not 1 <= extent["duration_s"] <= _DURATION_MAX_S:
        raise click.BadParameter("expected 1s to 7d", param_hint="--duration")
    if config is None and nodes:
        raise click.UsageError("--nodes counts local nodes, and needs --config")
    if config is not None and (invocation.join or invocation.context or bind or remove):
        raise click.UsageError("--config starts local nodes: leave out --join, --context, --bind and --remove")
    kinds = _kinds(skip)
    if remove is not None:
        return _remove(invocation, remove.strip(), kinds)
    display = _SoakDisplay(extent["duration_s"])
    with contextlib.ExitStack() as stack:
        # `extent` holds the options `duration_s`, `rate` and `grace_s`.
        plan = RunPlan(folder=_make_run_folder(stack, folder), kinds=kinds, **extent)
        ignored: dict[str, str] = {}
        if config is None:
            target = _running_target(invocation, bind)
            display.report(f"each name begins with {plan.prefix}")
        else:
            target, ignored = _local_target(stack, invocation, plan, config, nodes or 3, display)
        run = SoakRun(plan, target, display.report, display.progress)
        report = {**asyncio.run(_run(run)), "ignored_settings": ignored}
    status = ExitCode.OK if report["passed"] else ExitCode.FAILED
    # The report has a fraction, and the option is a percentage.
    if report["passed"] and availability and round(100 * report["availability"], 3) < availability:
        report["passed"] = False
        status = ExitCode.TARGET_MISSED
    _show(invocation, report)
    return ExitCode.INTERRUPTED if run.is_interrupted else status


def _kinds(skip: tuple[str, ...]) -> tuple[str, ...]:
    from fdn.soak.traffic import RATES

    skipped = {word.removesuffix("s") for word in " ".join(skip).replace(",", " ").lower().split()}
    # A proper subset: every word must be a kind, and one kind must remain.
    if not skipped < RATES.keys():
        raise click.BadParameter(f"expected some of {', '.join(RATES)}, and not all", param_hint="--skip")
    return tuple(kind for kind in RATES if kind not in skipped)


def _make_run_folder(stack: contextlib.ExitStack, folder: Path | None) -> Path:
    """Create the run's folder, and send this process's log to a file there, because faults flood the log."""
    folder = folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-soak-")))
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if any(folder.iterdir()):
            raise click.BadParameter(f"{folder} is not empty", param_hint="--folder")
        handler = stack.enter_context(contextlib.closing(logging.FileHandler(folder / "soak.log", delay=True)))
    except OSError as error:
        raise click.BadParameter(f"{folder}: {error.strerror}", param_hint="--folder") from None
    handler.setFormatter(logging.Formatter("%(asctime)s %(message)s"))
    logging.getLogger("fdn").addHandler(handler)
    stack.callback(logging.getLogger("fdn").removeHandler, handler)
    return folder.absolute()


def _running_target(invocation: Invocation, bind: str) -> "SoakTarget":
    """Return the user's running cluster as the soak's target, after checking that it is reachable."""
    from fdn.settings.config_file import checked_value
    from fdn.soak.running_cluster import RunningCluster

    if bind:
        checked_value("bind", bind, "--bind")
    with connected(invocation) as client:
        return RunningCluster(invocation.load(), (client.endpoint, *invocation.targets()), bind)


def _local_target(
    stack: contextlib.ExitStack,
    invocation: Invocation,
    plan: "RunPlan",
    file: Path,
    count: int,
    display: "_SoakDisplay",
) -> tuple["SoakTarget", dict[str, str]]:
    """Start local nodes with the settings of `file`. Return the target, and the origin of each ignored setting."""
    from fdn.settings.config_file import live_sections, load
    from fdn.soak.local_cluster import local_cluster
    from fdn.soak.settings import split_settings

    loaded = load(env=invocation.env, files=[file])
    values, ignored = split_settings(loaded)
    ignored |= {f"config.{name}": origin for name, origin in live_sections([file], invocation.env).items()}
    for key, origin in ignored.items():
        display.report(f"note: {key} is ignored ({origin})")
    cluster = local_cluster(plan, values, count, display.report, has_keys=bool(loaded.settings.key_file))
    return stack.enter_context(cluster), ignored


async def _run(run: "SoakRun") -> dict[str, Any]:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # respect `nohup`
            asyncio.get_running_loop().add_signal_handler(number, run.interrupt)
    return await run.run()


def _remove(invocation: Invocation, prefix: str, kinds: tuple[str, ...]) -> int:
    """Remove from the cluster the names that a killed run with this prefix has left behind."""
    from fdn.soak.run import PREFIX_PATTERN, remove_names
    from fdn.soak.running_cluster import close_alerts

    async def remove(target: "SoakTarget") -> None:
        async with target.client() as client:
            if not await remove_names(client, prefix, kinds):
                note(f"note: the cluster stores nothing of {prefix}")
            await close_alerts(client, prefix)

    if not re.fullmatch(PREFIX_PATTERN, prefix):
        raise click.BadParameter("expected the prefix of a run, such as soak-5f3a9c01", param_hint="--remove")
    asyncio.run(remove(_running_target(invocation, "")))
    invocation.emit({"prefix": prefix, "removed": True})
    return ExitCode.OK


def _show(invocation: Invocation, report: dict[str, Any]) -> None:
    if invocation.is_json:
        invocation.emit(report)
        return
    kinds = [row | {"availability": _percent(row["availability"])} for row in report["kinds"]]
    for table, rows in {"kinds": kinds, **{it: report[it] for it in ("faults", "outages", "examples")}}.items():
        if rows:
            click.echo(f"{table}:")
            invocation.emit(rows)
            click.echo()
    invocation.emit(
        report,
        *(Column(key, key) for key in ("operations", "lost", "doubled", "unfinished")),
        Column("availability", "availability", show=_percent),
        Column("outages", "outages", show=lambda outages: str(len(outages))),
        Column("passed", "passed"),
    )


def _percent(share: float) -> str:
    return f"{100 * share:g} %"


class _SoakDisplay:
    """Shows progress on standard error: a bar on a terminal, and otherwise an occasional line.

    A closed terminal must not end the run, because the run still has to remove its names.
    """

    def __init__(self, duration_s: float) -> None:
        self._duration_s = duration_s
        # The escape sequence that erases the bar. It is empty without a terminal, so it also says whether to draw a
        # bar.
        self._clear_line = "\r\x1b[K" if sys.stderr.isatty() else ""
        # The elapsed time at which the next progress line is due.
        self._line_at_s = _LINE_EVERY_S

    def report(self, text: str) -> None:
        with contextlib.suppress(OSError):
            sys.stderr.write(self._clear_line)
            note(text)

    def progress(self, elapsed_s: float, counts: str) -> None:
        text = f"{elapsed_s:.0f}/{self._duration_s:.0f} s  {counts}"
        if self._clear_line:
            cells = "#" * round(_BAR_WIDTH * min(1, elapsed_s / self._duration_s))
            with contextlib.suppress(OSError):
                click.echo(f"{self._clear_line}[{cells:.<{_BAR_WIDTH}}] {text}", nl=False, err=True)
        elif elapsed_s >= self._line_at_s:
            self._line_at_s = elapsed_s + _LINE_EVERY_S
            self.report(text)
