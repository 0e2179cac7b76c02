"""`fdn code breaks`: lists the callers and stored values that a new build would break."""

import click

from fdn.cli.cluster_queries import echo
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options
from fdn.services.code.breaks.findings import BuildBreak, BuildReport
from fdn.services.code.commands.code_queries import some_names

__all__ = ("breaks",)


@examples(
    "fdn code breaks .", "fdn code breaks dist/shop-2.0-py3-none-any.whl", "fdn code breaks . --allow billing.old"
)
@click.command("breaks")
@cluster_options
@click.option(
    "--app", "apps", multiple=True, metavar="MODULE:APP", help="An app of the build (default: those that run)."
)
@click.option("--allow", multiple=True, metavar="NAME", help="Accept the findings about NAME; `*` is a wildcard.")
@click.option(
    "--strict",
    is_flag=True,
    help="Also fail for an incompatible change that has no known caller, and for unchecked stored work.",
)
@click.option(
    "--stored-max",
    type=click.IntRange(0),
    default=1_000_000,
    help="Stored values to read for each handler (default 1000000). 0 skips stored values.",
)
@click.argument("build", metavar="NEW_BUILD")
@click.pass_obj
def breaks(
    invocation: Invocation, /, build: str, apps: tuple[str, ...], allow: tuple[str, ...], strict: bool, stored_max: int
) -> int:
    """Name the callers and the stored values that a new build could not serve.

    NEW_BUILD is a folder, a wheel, a Python file, or MODULE:APP. The command imports it, and replays the unfinished
    workflows without their steps. It runs no other handler. Exit status 9 when something would break, or could not be
    read.
    """
    from fdn.services.code.breaks.new_build import opened_build
    from fdn.services.code.commands.build_comparison import classify_findings, compare

    with opened_build(build, apps) as opened, connected(invocation, keeps_types=True) as client:
        report = classify_findings(compare(client, opened, stored_max), allow, strict=strict)
    if invocation.is_json:
        invocation.emit(report)
    else:
        _print(report)
    return ExitCode.DEGRADED if report.breaks or report.incomplete else ExitCode.OK


def _print(report: BuildReport) -> None:
    for verdict, findings in (
        ("BREAKS", report.breaks),
        ("no known caller:", report.unused),
        ("allowed:", report.allowed),
    ):
        for finding in findings:
            echo(f"{verdict} {finding.kind} {finding.name}", *(f"  {line}" for line in _details(finding)))
    gaps = (*report.incomplete, *report.unchecked)
    echo(*(f"NOT CHECKED: {line}" for line in gaps), *(f"note: {line}" for line in report.notes))
    outcome = f"breaks: {len(report.breaks)}" if report.breaks else "incomplete" if report.incomplete else "compatible"
    outcome += " as far as checked" * (outcome == "compatible" and bool(report.unchecked))
    echo(f"{outcome} (checked {', '.join(f'{what}: {count}' for what, count in report.checked.items())})")


def _details(finding: BuildBreak) -> list[str]:
    lines = list(finding.reasons)
    for caller in finding.callers:
        place = f" at {caller.module}:{caller.line}" if caller.line else ""
        lines.append(f"{caller.evidence}: {caller.caller}{place} ({some_names(caller.nodes)})")
    if finding.count:
        more = ", ..." if finding.examples and finding.count > len(finding.examples) else ""
        lines.append(f"affected: {finding.count}" + f" ({', '.join(finding.examples)}{more})" * bool(finding.examples))
    return lines
