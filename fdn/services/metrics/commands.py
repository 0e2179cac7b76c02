"""`fdn metrics`: the cluster's metrics, merged over the nodes that reply."""

import collections
import difflib
import fnmatch
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options, duration, long_duration
from fdn.cli.output import Column, note, printable
from fdn.errors import NotFound
from fdn.values.text import trim, unquote

if TYPE_CHECKING:
    from fdn.metrics.query import MetricPoint, MetricSeries, MetricsResult

__all__ = ("command", "emit_merged", "figure_column", "query_cluster")

_QUANTILES: Final = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p999": 0.999}
_PERIOD_SLACK_S: Final = 15.0


@examples("fdn metrics ls", "fdn metrics query fdn_messages_total --by target,direction --last 5m")
@click.group("metrics")
def command() -> None:
    """Query counters, gauges and histograms of the whole cluster."""


@examples("fdn metrics ls", "fdn metrics ls 'fdn_process_*'")
@command.command("ls")
@cluster_options
@click.argument("names", nargs=-1)
@click.pass_obj
def ls(invocation: Invocation, /, names: Sequence[str]) -> int:
    """List the metrics that have a value, with their labels. NAMES may contain *."""
    with connected(invocation) as client:
        result = _check_names(client, query_cluster(client, names=names), names)
    counts = collections.Counter(each.name for each in result.series)
    rows = [
        {"name": name, "kind": each.kind, "series": counts[name], "labels": list(each.labels), "help": each.help}
        for name, each in {each.name: each for each in result.series}.items()
    ]
    invocation.emit(rows, *map(Column, ("name", "kind", "series", "labels")), Column("help", wide=True))
    return _report_coverage(result)


@examples(
    "fdn metrics query fdn_message_duration_seconds --where service=orders --where direction=in --by target",
    "fdn metrics query fdn_process_rss_bytes --by node",
    "fdn metrics query fdn_message_errors_total --last 1h --step 5m --json",
)
@command.command("query")
@cluster_options
@click.argument("names", nargs=-1)
@click.option("--where", multiple=True, metavar="LABEL=VALUE", help="Only series with this label; VALUE may contain *.")
@click.option("--by", multiple=True, metavar="LABELS", help="Keep these labels, such as node; '' merges all series.")
@click.option("--last", type=long_duration, help="Read this period from the history, not the totals since each start.")
@click.option("--step", type=duration, help="Show one row for each step of the period.")
@click.pass_obj
def query(
    invocation: Invocation,
    /,
    names: Sequence[str],
    where: Sequence[str],
    by: Sequence[str],
    last: float | None,
    step: float | None,
) -> int:
    """Merge the metrics NAMES over all nodes. NAMES may contain *.

    VALUE is the sum of counters or gauges, or a histogram's number of samples.
    Exit status 9 when a node is missing or stale.
    """
    if step is not None and last is None:
        raise click.UsageError("--step needs --last")
    if not all("=" in each for each in where):
        raise click.BadParameter("expected LABEL=VALUE, such as service=orders", param_hint="--where")
    wanted = {trim(label): unquote(value) for label, _, value in (each.partition("=") for each in where)}
    if len(wanted) < len(where):
        raise click.BadParameter("a label stands twice; use * to select several values", param_hint="--where")
    # None keeps every label but `node`, and an empty list merges all series.
    kept = [trim(label) for each in by for label in each.split(",") if trim(label)] if by else None
    with connected(invocation) as client:
        result = query_cluster(client, names=names, where=wanted, by=kept, last_s=last, step_s=step)
        _check_names(client, result, names)
        if wanted and not result.series:
            _note_unmatched(query_cluster(client, names=names, by=list(wanted), last_s=last), wanted)
    for label in kept or ():
        if result.series and label != "*" and not any(label in each.labels for each in result.series):
            note(f"note: no series has the label {label}; `fdn metrics ls` lists the labels")
    rows = [_row(each) for each in result.series]
    columns = [Column("name"), Column("labels", show=lambda it: " ".join(map("=".join, it.items())) or "-")]
    if step and not invocation.is_json:
        rows = [{"name": row["name"], "labels": row["labels"], **point} for row in rows for point in row["points"]]
        columns.append(Column("at", "TIME", show=lambda at: time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(at))))
    columns += (
        figure_column(key, wide=key in ("mean", "p999"))
        for key in ("value", "rate", "min", "max", "mean", *_QUANTILES)
        if any(row.get(key) is not None for row in rows)
    )
    return emit_merged(invocation, result, rows, columns, last)


@examples("fdn metrics export", "fdn metrics export --json > otlp.json")
@command.command("export")
@cluster_options
@click.argument("names", nargs=-1)
@click.option("--scale", type=click.IntRange(0, 6), default=0, help="2^SCALE text buckets in a doubling; 6 is exact.")
@click.pass_obj
def export(invocation: Invocation, /, names: Sequence[str], scale: int) -> int:
    """Print every node's metrics in Prometheus' text format, or with --json as an OTLP request."""
    from fdn.services.metrics.otlp import as_otlp
    from fdn.services.metrics.prometheus_formats import as_text, with_coverage

    with connected(invocation) as client:
        # `*` does not include the label `node`.
        result = _check_names(client, query_cluster(client, names=names, by=["*", "node"]), names)
    if invocation.is_json:
        invocation.emit(as_otlp(with_coverage(result), invocation.load().settings.cluster, time.time()))
    else:
        click.echo("\n".join(map(printable, as_text(with_coverage(result), scale).split("\n"))), nl=False)
    return _report_coverage(result)


def query_cluster(client: Any, **fields: Any) -> "MetricsResult":
    """Run a `MetricsQuery` through the client's node. The members get half of the client's timeout."""
    import msgspec

    from fdn.metrics.query import QUERY, MetricsResult

    for name in ("last", "step"):
        if fields.get(f"{name}_s") is not None and fields[f"{name}_s"] < 0.001:
            raise click.BadParameter("expected a duration above 0, such as 5m", param_hint=f"--{name}")
    return msgspec.convert(send_request(client, QUERY, fields | {"timeout_s": client.timeout / 2}), MetricsResult)


def emit_merged(
    invocation: Invocation, result: "MetricsResult", rows: list[Any], columns: Sequence[Column], last: float | None
) -> int:
    """Print rows with the nodes that they cover, and return the exit status."""
    if invocation.is_json:
        stale = {"stale": result.stale} if result.stale else {}
        invocation.emit({"series": rows, "answered": result.answered, "missing": result.missing} | stale)
    elif rows:
        invocation.emit(rows, *columns)
    covered_s = max((time.time() - each.at for each in result.series if each.kind != "gauge"), default=0)
    # The history has whole intervals, so a small excess over `--last` is normal, and gets no note.
    if last and covered_s > 1.1 * last + _PERIOD_SLACK_S:
        note(f"note: the figures cover up to {covered_s:.0f} s, because a node's history has no finer interval there")
    if (width := max((each.bucket_width for each in result.series), default=1)) > 1:
        # A histogram has 64 buckets in a doubling, and a quantile lies in the middle of its bucket.
        note(
            f"note: the history's quantiles may be off by {2 ** (width / 128) - 1:.0%}; raise metrics.history_bytes_max"
        )
    return _report_coverage(result)


def figure_column(key: str, *, wide: bool = False) -> Column:
    """Return a column that shows four significant digits, and every digit before the point."""
    return Column(key, "RATE/S" if key == "rate" else "", wide, lambda it: f"{it:{'.0f' if abs(it) > 999 else '.4g'}}")


def _report_coverage(result: "MetricsResult") -> int:
    """Print which nodes the result covers, and return the exit status."""
    note(printable(result.coverage))
    return ExitCode.DEGRADED if set(result.missing.values()) - {"left"} or result.stale else ExitCode.OK


def _check_names(client: Any, result: "MetricsResult", names: Sequence[str]) -> "MetricsResult":
    """Return `result`, or raise `NotFound` if it is empty because no metric has any of the names."""
    from fdn.metrics.query import MetricsQuery
    from fdn.services.metrics.builtin_metrics import LAZY_METRICS

    # A missing member might have the metric, unless it has left.
    if result.series or not names or set(result.missing.values()) - {"left"}:
        return result
    known = [*LAZY_METRICS, *(each.name for each in query_cluster(client, by=[]).series)]
    if any(map(MetricsQuery(list(names)).wants, known)):
        return result
    near = difflib.get_close_matches(names[0], known, n=1) or [name for name in known if names[0] in name]
    hint = f'did you mean "{near[0]}"?' if near else "`fdn metrics ls` lists them"
    raise NotFound(f'no metric "{names[0]}"', hint=hint)


def _note_unmatched(result: "MetricsResult", wanted: dict[str, str]) -> None:
    """Print a note for each `--where` that matches no series."""
    for label, value in wanted.items() if result.series else ():
        values = sorted({each.labels[label] for each in result.series if label in each.labels})
        if not values:
            note(f"note: no series has the label {label}; `fdn metrics ls` lists the labels")
        elif not fnmatch.filter(values, value):
            note(printable(f"note: no series has {label}={value}; its values include {', '.join(values[:10])}"))


def _row(series: "MetricSeries") -> dict[str, Any]:
    row = {"name": series.name, "kind": series.kind, "labels": series.labels, **_figures(series)}
    return {**row, "points": [_figures(point) for point in series.points]}


def _figures(point: "MetricPoint") -> dict[str, Any]:
    figures: dict[str, Any] = {"at": point.at, "value": point.value, "rate": point.rate}
    if point.max is not None:
        figures |= {"min": point.min, "max": point.max}
    if (samples := point.distribution) is not None:
        figures |= {"count": samples.count, "sum": samples.sum, "mean": samples.mean}
        figures |= {key: samples.quantile(q) for key, q in _QUANTILES.items()}
    return figures
