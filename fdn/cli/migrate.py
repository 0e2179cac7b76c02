"""`fdn migrate`: converts the settings of other systems to fdn settings."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, output_options
from fdn.cli.output import note

if TYPE_CHECKING:
    from fdn.discovery.libcluster import Migration

__all__ = ("command",)


@examples("fdn migrate libcluster config/runtime.exs", "fdn migrate libcluster config/runtime.exs > fdn.toml")
@click.group("migrate")
def command() -> None:
    """Convert the settings of other systems to fdn settings."""


@examples("fdn migrate libcluster config/runtime.exs", "fdn migrate libcluster topologies.json --json")
@command.command("libcluster")
@output_options
@click.argument("file", type=click.Path(path_type=Path))
@click.pass_obj
def libcluster(invocation: Invocation, /, file: Path) -> int:
    """Convert the libcluster topologies in FILE, and print them as a settings file.

    FILE is Elixir source, or JSON or TOML with the same names; it is never executed. Exit status 9 when an unsupported
    option is refused or ignored.
    """
    from fdn.discovery.libcluster import migrate, read_topologies

    migration = migrate(read_topologies(file))
    if invocation.is_json:
        invocation.emit({"sources": migration.sources, "interval_s": migration.interval_s, "options": migration.steps})
    else:
        click.echo("\n".join(_lines(migration)))
    lost = (*migration.refused, *migration.ignored)
    for step in lost:
        note(f"{step.topology}: {step.option} is {step.verdict}: {step.why}")
    return ExitCode.DEGRADED if lost else ExitCode.OK


def _lines(migration: "Migration") -> Iterator[str]:
    """Yield the lines of a TOML file for `fdn node run --config`. Comments explain how each option was converted."""
    topology = None
    for step in migration.steps:
        if step.topology != topology:
            topology = step.topology
            yield f"# {topology}"
        yield f"#   {step.option}: {step.value}".replace("\n", " ")
        yield f"#       {step.verdict.value}: {step.why}"
    yield ""
    yield "[discovery]"
    yield from ("sources = [", *(f"    {json.dumps(source)}," for source in migration.sources), "]")
    if migration.interval_s is not None:
        yield f"interval_s = {migration.interval_s}"
