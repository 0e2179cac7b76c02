"""`fdn doctor`: checks this machine, its settings and keys, and on request every member of the cluster."""

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from fdn.cli.cluster_problems import cluster_problems
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, UserPath, cluster_options
from fdn.cli.output import Column, note, printable
from fdn.errors import Error
from fdn.services.doctor.commands.cluster_checks import examine_cluster, examine_paths, examine_versions, path_check
from fdn.services.doctor.commands.machine_checks import CheckResult, Verdict, examine_machine
from fdn.services.doctor.commands.node_checks import evaluate_checkup, examine_drift, fetch_checkup
from fdn.services.doctor.commands.security_checks import examine_security
from fdn.services.doctor.commands.service_checks import examine_services
from fdn.services.doctor.commands.source_checks import examine_sources

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("command",)

# A bundle includes the details of only these local checks. The others may quote settings, so it gets only their
# verdicts.
_MACHINE_CHECKS: Final = (
    "python",
    "libzmq",
    "sqlite",
    "packages",
    "file ",
    "clock",
    "shared memory",
    "loopback",
    "ports",
)


@examples("fdn doctor", "fdn doctor --all", "fdn doctor --bundle report.zip", "fdn doctor --json")
@click.command("doctor")
@cluster_options
@click.option("--all", "everywhere", is_flag=True, help="Also check every member, and end with what to do.")
@click.option(
    "--bundle",
    type=UserPath(dir_okay=False),
    is_flag=False,
    flag_value="fdn-bundle.zip",
    metavar="[FILE]",
    help="As --all, and write a zip file without secrets for a maintainer (default: fdn-bundle.zip).",
)
@click.pass_obj
def command(invocation: Invocation, /, everywhere: bool, bundle: str | None) -> int:
    """Check this machine, its settings and keys for what fdn needs.

    The command queries each source in `discovery.sources` once. With keys or a running node, it also checks for
    security mistakes, and shows the cluster's list of problems. With --all, it checks the clocks, versions, limits,
    disks, keys and settings of every member.

    Exit status 9 when a check fails, as for a damaged store, or a stream or consensus without a majority. A warning
    alone does not count.
    """
    if bundle is not None:
        from fdn.services.doctor.commands.bundle import check_writable

        check_writable(Path(bundle))
    everywhere = everywhere or bundle is not None
    own = [*examine_machine(invocation), *examine_sources(invocation), *examine_security(invocation)]
    versions = examine_versions(invocation)
    of_nodes = _examine_nodes(invocation) if everywhere else []
    checks = [
        *own,
        *versions,
        *examine_paths(invocation),
        *examine_cluster(invocation),
        *examine_services(invocation),
        *of_nodes,
    ]
    invocation.emit(checks, Column("verdict"), Column("name", "CHECK"), Column("detail", "FOUND"))
    if bundle is not None:
        _write_bundle(invocation, Path(bundle), own, [*versions, *of_nodes])
    if not invocation.is_json:
        (_print_steps if everywhere else _print_hints)(checks)
    failed = any(check.verdict is Verdict.FAIL for check in checks)
    return ExitCode.DEGRADED if failed else ExitCode.OK


def _examine_nodes(invocation: Invocation) -> list[CheckResult]:
    try:
        with connected(invocation) as client:
            found = fetch_checkup(client)
            _drop_settled_deaths(client, found.missing)
            paths = [path_check(name, to) for name, it in found.nodes.items() for to in it.black_holes]
            return [*evaluate_checkup(found, time.time()), *paths, *examine_drift(client)]
    except Error as error:
        return [CheckResult("all: answers", Verdict.FAIL, f"no member was examined: {error.message}", error.hint)]


def _drop_settled_deaths(client: "Client", missing: dict[str, str]) -> None:
    """Remove from `missing` the dead members whose alert is closed, and the workers that have been replaced."""
    if dead := {name for name, why in missing.items() if why == "dead"}:
        with contextlib.suppress(Error):  # without the list of problems, each death stays a warning
            found = cluster_problems(client)
            missed = {it.subject for it in found if it.kind == "node_gone" and it.level != "notice"}
            for name in dead - missed if not found.omitted else ():
                del missing[name]


def _write_bundle(
    invocation: Invocation, path: Path, own: Sequence[CheckResult], of_cluster: Sequence[CheckResult]
) -> None:
    from fdn.services.doctor.commands.bundle import cluster_files, write_bundle

    files = {}
    # a failed check already reports an unreachable cluster
    with contextlib.suppress(Error), connected(invocation) as client:
        files = cluster_files(client)
    shown = [
        it if it.name.startswith(_MACHINE_CHECKS) else CheckResult(it.name.split()[0], it.verdict, "") for it in own
    ]
    write_bundle(path, [*shown, *of_cluster], files)
    note(printable(f"wrote {path}"))


def _print_hints(checks: Sequence[CheckResult]) -> None:
    for check in checks:
        if check.hint:
            click.echo(printable(f"{check.name}: {check.hint}"), err=True)


def _print_steps(checks: Sequence[CheckResult]) -> None:
    """Print what to do about each failure and warning, the most urgent first."""
    faults = [it for it in checks if it.verdict is not Verdict.OK]
    # A lost Raft majority comes first, because every other recovery needs consensus.
    faults.sort(key=lambda it: (it.verdict is Verdict.WARN, it.name != "consensus:majority"))
    steps = dict.fromkeys(f"{it.name.removeprefix('all: ')}: {it.hint or it.detail}" for it in faults)
    click.echo("\nWhat to do, the most urgent first:" if steps else "\nNothing to do.")
    for number, step in enumerate(steps, 1):
        click.echo(printable(f"{number}. {step}"))
