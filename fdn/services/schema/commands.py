"""`fdn schema`: exports the signatures of apps or of a running cluster."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from fdn.cli.cluster_queries import request_cluster_typed
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, output_options, target_options
from fdn.cli.output import note, printable
from fdn.services.schema.requests import DescribeCluster

__all__ = ("command",)


@examples(
    "fdn schema",
    "fdn schema shop:app --format typescript --out api.ts",
    "fdn schema --format python --out stubs.py",
    "fdn schema shop:app --format asyncapi --out asyncapi.json",
)
@click.command("schema")
@target_options
@output_options
@click.option(
    "--format",
    "form",
    type=click.Choice(["json", "typescript", "python", "asyncapi"]),
    default="json",
    help="The language (default json).",
)
@click.option("--out", type=click.Path(dir_okay=False, path_type=Path), help="Write this file, not standard output.")
@click.argument("apps", nargs=-1, metavar="[MODULE:APP]...")
@click.pass_obj
def command(invocation: Invocation, /, apps: tuple[str, ...], form: str, out: Path | None) -> int:
    """Export signatures as JSON Schema, TypeScript types, Python stubs or AsyncAPI 3.

    With apps, the command imports them and runs no handler. Without apps, it asks the cluster's members, so name each
    app that only clients run. Exit status 9 when a member has not answered, or when members differ in a signature.
    """
    if invocation.is_json and form != "json":
        raise click.UsageError(f"--json contradicts --format {form}")
    from fdn.services.schema.asyncapi import to_asyncapi
    from fdn.services.schema.python_stubs import to_python
    from fdn.services.schema.signature_document import published
    from fdn.services.schema.typescript import to_typescript

    document, warnings = (_of_apps(apps), []) if apps else _of_cluster(invocation)
    writers: dict[str, Callable[[dict[str, Any]], str]] = {
        "typescript": to_typescript,
        "python": to_python,
        "asyncapi": lambda it: to_asyncapi(it, ", ".join(apps) or "fdn cluster"),
    }
    write = writers.get(form)
    text = write(document) if write else json.dumps(published(document), indent=2) + "\n"
    if out is None:
        click.echo("".join(f"{printable(line)}\n" for line in text.splitlines()), nl=False)
    else:
        try:
            out.write_text(text, encoding="utf-8")
        except OSError as error:
            raise click.FileError(str(out), error.strerror) from None
    for warning in warnings:
        note(printable(f"note: {warning}"))
    return ExitCode.DEGRADED if warnings else ExitCode.OK


def _of_apps(names: tuple[str, ...]) -> dict[str, Any]:
    import fdn.sync
    from fdn.hosting.app_loader import load_app
    from fdn.services.schema.signature_document import describe_apps

    hosts = (fdn.Node, fdn.sync.Node, fdn.Client, fdn.sync.Client)
    return describe_apps([load_app(name) for name in names], dict.fromkeys(hosts))


def _of_cluster(invocation: Invocation) -> tuple[dict[str, Any], list[str]]:
    """Return the cluster's document, and a warning for each missing member and each conflicting signature."""
    with connected(invocation) as client:
        found = request_cluster_typed(client, DescribeCluster())
    warnings = [f"no answer from {name} ({why}), so its signatures are missing" for name, why in found.missing.items()]
    warnings += [f"the members differ in {name}; this is the youngest member's signature" for name in found.mixed]
    # A node of 0.6.0 omits the declared events.
    return found.document | {"publications": found.document.get("publications", {})}, warnings
