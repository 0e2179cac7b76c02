"""`fdn deploy`: files that run the nodes of an app elsewhere."""

import os
from collections.abc import Callable
from typing import Any, TypeVar

import click

from fdn.cli.examples import examples
from fdn.cli.options import Invocation, output_options
from fdn.cli.output import note

__all__ = ("command",)

_Command = TypeVar("_Command", bound=Callable[..., Any])


def _cluster_options(command: _Command) -> _Command:
    options: tuple[Callable[[Any], Any], ...] = (
        output_options,
        click.option("--nodes", type=click.IntRange(1, 100), default=3, show_default=True, help="Number of nodes."),
        click.option("--image", required=True, help="An image with fdn, its extras discovery and http, and the app."),
        click.option("--name", default="", help="The cluster's name (default: the app's package)."),
        click.argument("app", metavar="[MODULE:APP]", default=""),
        click.pass_obj,
    )
    for option in reversed(options):
        command = option(command)
    return command


@examples("fdn deploy k8s shop.app:app --image shop:1.0", "fdn deploy systemd shop.app:app")
@click.group("deploy")
def command() -> None:
    """Print Kubernetes manifests, a systemd unit or a Compose file."""


@examples(
    "fdn deploy k8s shop.app:app --image registry.example.org/shop:1.0 > shop.yaml",
    "fdn deploy k8s shop.app:app --image shop:1.0 --nodes 5 | kubectl apply -f -",
)
@command.command("k8s")
@_cluster_options
def k8s(invocation: Invocation, /, app: str, name: str, image: str, nodes: int) -> None:
    """Print Kubernetes manifests: a StatefulSet whose pods find each other by the name of their service.

    Nodes take keys from the secret NAME-keys; the first lines say how to make it.
    """
    from fdn.deployment import kubernetes, name_of

    _print(invocation, kubernetes(app, name or name_of(app), image, nodes))


@examples("fdn deploy compose shop.app:app --image shop:1.0 > compose.yaml", "docker compose up")
@command.command("compose")
@_cluster_options
def compose(invocation: Invocation, /, app: str, name: str, image: str, nodes: int) -> None:
    """Print a Compose file: a cluster on one machine, for Docker."""
    from fdn.deployment import compose as made
    from fdn.deployment import name_of

    _print(invocation, made(app, name or name_of(app), image, nodes))


@examples("fdn deploy systemd shop.app:app > /etc/systemd/system/shop.service")
@command.command("systemd")
@output_options
@click.option("--name", default="", help="Name of the cluster and the unit (default: the app's package).")
@click.option("--program", default="", metavar="PATH", help="The `fdn` to run; by default the one that prints this.")
@click.option(
    "--directory",
    default="",
    metavar="PATH",
    help="The working directory; by default the current one, if it holds MODULE.",
)
@click.argument("app", metavar="[MODULE:APP]", default="")
@click.pass_obj
def systemd(invocation: Invocation, /, app: str, name: str, program: str, directory: str) -> None:
    """Print a systemd unit: one node of this machine."""
    from fdn.deployment import home_folders, name_of
    from fdn.deployment import systemd as made
    from fdn.installation import app_folder, program_path
    from fdn.text_files import user_path

    program, directory = program_path(program), user_path(directory) if directory else app_folder(app)
    _print(invocation, made(app, name or name_of(app), program, directory))
    for folder in home_folders(program, directory):
        if os.path.isdir(folder) and folder.stat().st_mode & 0o005 != 0o005:
            note(f"warning: {folder} is closed to other users; let the user fdn read it, or change User= in the unit")


def _print(invocation: Invocation, text: str) -> None:
    if invocation.is_json:
        invocation.emit({"text": text})
    else:
        click.echo(text, nl=False)
