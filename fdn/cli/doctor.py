"""`fdn doctor`: is this machine fit for a node, and are the settings and keys in order?"""

import click

from fdn.cli.checks import Verdict, examine
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.member_checks import examine_cluster
from fdn.cli.options import Invocation, output_options, target_options
from fdn.cli.output import Column, printable
from fdn.cli.security_checks import examine_security
from fdn.cli.service_checks import examine_services
from fdn.cli.source_checks import examine_sources
from fdn.cli.upgrade import examine_versions

__all__ = ("command",)


@examples("fdn doctor", "fdn doctor --json")
@click.command("doctor")
@output_options
@target_options
@click.pass_obj
def command(invocation: Invocation) -> int:
    """Check this machine, its settings and keys for what fdn needs.

    The command queries each source in `discovery.sources` once. With keys or a running node, it also checks for
    security mistakes, and shows the cluster's list of problems.

    Exit status 9 when a check fails, as for a damaged store, or a stream or consensus without a majority. A warning
    alone does not count.
    """
    checks = [
        *examine(invocation),
        *examine_sources(invocation),
        *examine_security(invocation),
        *examine_versions(invocation),
        *examine_cluster(invocation),
        *examine_services(invocation),
    ]
    invocation.emit(checks, Column("verdict"), Column("name", "CHECK"), Column("detail", "FOUND"))
    if not invocation.is_json:
        for check in checks:
            if check.hint:
                click.echo(printable(f"{check.name}: {check.hint}"), err=True)
    failed = any(check.verdict is Verdict.FAIL for check in checks)
    return ExitCode.DEGRADED if failed else ExitCode.OK
