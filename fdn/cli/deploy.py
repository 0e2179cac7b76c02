"""`fdn deploy`: generates deployment files for an app's nodes, and configuration for Grafana and Prometheus."""

import os
import re
from collections.abc import Callable
from importlib import resources
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from fdn.cli.examples import examples
from fdn.cli.options import Invocation, UserPath, output_options, stacked
from fdn.cli.output import note
from fdn.errors import ConfigError
from fdn.values.toml_file import read_toml
from fdn.values.units import parse_number, parse_size

__all__ = ("command",)

_Command = TypeVar("_Command", bound=Callable[..., Any])
_Option = Callable[[Any], Any]


def _parse_size(written: str) -> int:
    text = written.strip()
    try:
        if found := re.fullmatch(r"([\d.,]+)\s*([kmgt])i?b?", text.lower()):  # 1G, 1Gi, 1GB and 1GiB are all binary
            # 1024 for k, and a further factor of 1024 for each later letter.
            return round(parse_number(found[1]) * (1024 << 10 * "kmgt".index(found[2])))
        return parse_size(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _parse_cores(written: str) -> float:
    text = written.strip()
    try:
        cores = parse_number(text.removesuffix("m")) / (1000 if text.endswith("m") else 1)
    except ValueError as error:
        raise click.BadParameter(f"{error}, such as 2, 0.5 or 500m") from None
    # 0 passes, because it is the default of `--cpu`.
    if cores and not 0.01 <= cores <= 1024:
        raise click.BadParameter("expected 0.01 to 1024 cores")
    return cores


def _read_description(context: click.Context, parameter: click.Parameter, path: str | None) -> None:
    """Make the file's values the defaults of the flags, so that both pass the same checks."""
    if path is None:
        return
    values = {key.replace("-", "_"): value for key, value in read_toml(Path(path))[0].items()}
    # One file serves all three commands. `compose` has only options that `k8s` has too.
    known = {str(it.name) for each in (k8s, systemd) for it in each.params if it.expose_value}
    if unknown := sorted(values.keys() - known):
        raise click.BadParameter(f'{path} has the unknown key "{unknown[0]}"; the keys are {", ".join(sorted(known))}')
    context.default_map = {key: it if isinstance(it, bool) else str(it) for key, it in values.items()}


_SHARED: Final[tuple[_Option, ...]] = (
    click.argument("app", metavar="[MODULE:APP]", default=""),
    output_options,
    click.option(
        "--file",
        type=UserPath(dir_okay=False),
        is_eager=True,
        expose_value=False,
        callback=_read_description,
        help="A TOML description whose keys are `app` and these options. A flag overrides its key.",
    ),
    click.option("--name", default="", help="The cluster's name (default: the app's package)."),
    click.option("--nodes", type=click.IntRange(1, 100), default=3, show_default=True, help="Nodes that hold state."),
    click.option(
        "--workers", type=click.IntRange(0, 1000), default=0, help="Stateless nodes, which alone run the app."
    ),
    click.option(
        "--memory", type=_parse_size, default="0", metavar="SIZE", help="Limit of a node with the app; 1G is 1GiB."
    ),
    click.option(
        "--cpu", type=_parse_cores, default="0", metavar="CORES", help="Limit of a node with the app, as 0.5."
    ),
    click.option(
        "--state-memory", type=_parse_size, default="1GiB", metavar="SIZE", help="Limit of a state node (1GiB)."
    ),
    click.option("--metrics", is_flag=True, help="Serve /metrics to the network, without a key."),
    click.option("--dashboard", is_flag=True, help="Serve the dashboard, behind tokens."),
    click.option("--backups", is_flag=True, help="Write a daily backup to /var/backups/fdn."),
    click.pass_obj,
)
_IMAGES: Final[tuple[_Option, ...]] = (
    click.option("--image", required=True, help="An image with fdn, its extras discovery and http, and the app."),
    click.option("--state-image", default="", help="The state nodes' image. Pin it, and a new --image spares them."),
)


def _with(*options: _Option) -> Callable[[_Command], _Command]:
    return lambda command: stacked(command, *options)


@examples("fdn deploy k8s shop.app:app --image shop:1.0", "fdn deploy systemd shop.app:app")
@click.group("deploy")
def command() -> None:
    """Print Kubernetes manifests, a systemd unit or a Compose file."""


@examples(
    "fdn deploy k8s shop.app:app --image registry.example.org/shop:1.0 > shop.yaml",
    "fdn deploy k8s shop.app:app --image shop:1.0 --nodes 5 | kubectl apply -f -",
    "fdn deploy k8s shop.app:app --image shop:1.1 --state-image shop:1.0 --workers 4 --autoscale orders",
)
@command.command("k8s")
@click.option(
    "--autoscale", default="", metavar="SERVICE", help="Scale the workers to this service's needed instances."
)
@click.option("--workers-max", type=click.IntRange(0, 1000), default=0, help="The most workers (3 times --workers).")
@_with(*_IMAGES, *_SHARED)
def k8s(invocation: Invocation, /, app: str, name: str, **described: Any) -> None:
    """Print Kubernetes manifests: a StatefulSet whose pods find each other by the name of their service.

    Nodes take keys from the secret NAME-keys; the first lines say how to make it.
    """
    from fdn.deployment import kubernetes, name_of

    _print(invocation, kubernetes(app, name or name_of(app), clears_join=_joins_only_loopback(), **described))


@examples("fdn deploy compose shop.app:app --image shop:1.0 --workers 2 > compose.yaml", "docker compose up")
@command.command("compose")
@_with(*_IMAGES, *_SHARED)
def compose(invocation: Invocation, /, app: str, name: str, **described: Any) -> None:
    """Print a Compose file: a cluster on one machine, for Docker."""
    from fdn.deployment import compose as made
    from fdn.deployment import name_of

    _print(invocation, made(app, name or name_of(app), **described))


@examples(
    "fdn deploy systemd shop.app:app > /etc/systemd/system/shop.service",
    "fdn deploy systemd shop.app:app --role worker --memory 2GiB > /etc/systemd/system/shop-worker.service",
)
@command.command("systemd")
@click.option("--role", type=click.Choice(["state", "worker"]), help="Print the unit of a state node, or of a worker.")
@click.option(
    "--program",
    type=UserPath(),
    default="",
    metavar="PATH",
    help="The `fdn` to run; by default the one that prints this.",
)
@click.option(
    "--directory",
    type=UserPath(),
    default="",
    metavar="PATH",
    help="The working directory; by default the current one, if it holds MODULE.",
)
@_with(*_SHARED)
def systemd(invocation: Invocation, /, app: str, name: str, program: str, directory: str, **described: Any) -> None:
    """Print a systemd unit: one node of this machine."""
    from fdn.deployment import home_folders, name_of
    from fdn.deployment import systemd as made
    from fdn.hosting.installation import app_folder, program_path

    role = described.pop("role") or ""
    # `--role` implies a cluster with workers, so count at least one.
    described["workers"] = described["workers"] or int(bool(role))
    program = program_path(program)
    # Without `--directory`, use the app's folder. A state node runs no app, so it gets none.
    directory = directory or ("" if role == "state" else app_folder(app))
    _print(invocation, made(app, name or name_of(app), program, directory, role, **described))
    for folder in home_folders(program, directory):
        # 0o005: other users may read and enter the folder.
        if os.path.isdir(folder) and folder.stat().st_mode & 0o005 != 0o005:
            note(f"warning: {folder} is closed to other users; let the user fdn read it, or change User= in the unit")


@examples("fdn deploy grafana > fdn-dashboard.json")
@command.command("grafana")
@output_options
@click.pass_obj
def grafana(invocation: Invocation, /) -> None:
    """Print a Grafana dashboard for the nodes' metrics."""
    _print(invocation, _read_static("grafana-dashboard.json"))


@examples("fdn deploy prometheus > /etc/prometheus/fdn.rules.yml")
@command.command("prometheus")
@output_options
@click.pass_obj
def prometheus(invocation: Invocation, /) -> None:
    """Print alerting rules for Prometheus."""
    _print(invocation, _read_static("prometheus-rules.yml"))


def _joins_only_loopback() -> bool:
    """Return whether the project's `fdn.toml` has a `join` that works only on a developer's machine."""
    from fdn.settings.config_file import load
    from fdn.transports.endpoint import Endpoint

    try:
        seeds = load(files=[Path("fdn.toml")]).settings.join
    except ConfigError:
        return False
    return bool(seeds) and all(Endpoint.parse(seed).is_loopback for seed in seeds)


def _read_static(name: str) -> str:
    """Return the text of a static file that ships with `fdn.deployment`."""
    return (resources.files("fdn.deployment") / "static" / name).read_text(encoding="utf-8")


def _print(invocation: Invocation, text: str) -> None:
    if invocation.is_json:
        invocation.emit({"text": text})
    else:
        click.echo(text, nl=False)
