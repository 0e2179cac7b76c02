"""`fdn up`: runs a local cluster, one process per node, until the command ends."""

import asyncio
import contextlib
import os
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from fdn.cli.context_store import ClusterContext, ContextStore, user_folder
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, output_options
from fdn.cli.output import Column, Output, Printer, note
from fdn.errors import ConfigError
from fdn.services.dashboard.commands.dashboard import DEFAULT_LISTEN
from fdn.settings.config_file import load

if TYPE_CHECKING:
    from fdn.hosting.processes.child_cluster import ClusterPlan

__all__ = ("command", "state_folder")

_DEFAULT_PORT = 7400
_BASE_PORT_MAX = 65500
_NODES_MAX = 64
_LABEL_MAX = 40  # the characters of the working directory's name in that of the cluster's folder


@examples(
    "fdn up",
    "fdn up 3 --demo",
    "fdn up 5 --app calc:app --restart --name calc",
)
@click.command("up")
@output_options
@click.argument("count", metavar="[N]", type=click.IntRange(1, _NODES_MAX), default=3)
@click.option("--demo", is_flag=True, help="Put the nodes to work, kill one of them, and check that nothing is lost.")
@click.option("--exit", "end", is_flag=True, help="With --demo: exit afterwards, with status 10 if a check failed.")
@click.option(
    "--app", "apps", multiple=True, metavar="MODULE:APP", help="An fdn.App that every node serves; may be repeated."
)
@click.option(
    "--base-port",
    type=click.IntRange(0, _BASE_PORT_MAX),
    help="First port, 0 for any (default: 7400, or the next free).",
)
@click.option("--keys", is_flag=True, help="Encrypt everything, with a key for each node and one for commands.")
@click.option("--restart", is_flag=True, help="Start a node again when it dies.")
@click.option("--no-dashboard", is_flag=True, help="Serve no web page.")
@click.option("--name", default="up", show_default=True, help="Name of the context to create for this cluster.")
@click.pass_obj
def command(
    invocation: Invocation,
    count: int,
    demo: bool,
    end: bool,
    apps: tuple[str, ...],
    base_port: int | None,
    keys: bool,
    restart: bool,
    no_dashboard: bool,
    name: str,
) -> int:
    """Run a cluster of N nodes on this machine, until Ctrl-C.

    Each node is a separate process. Other commands find them without flags, by the context that is written here. Each
    working directory has its own data, which the next `fdn up` finds again. The first Ctrl-C drains the nodes, the
    second ends them at once; none outlives this command, however it ends.
    """
    if end and not demo:
        raise click.UsageError("--exit ends after the demonstration: pass --demo too")
    if demo and count < 2:
        raise click.UsageError("--demo kills one of the nodes: it needs at least 2")
    store = invocation.contexts
    store.check_free(name, os.getpid())
    loaded = load({}, invocation.env)
    # The slow imports come after the settings have been validated.
    from fdn.demo.up import ClusterReporter, UpOptions, up
    from fdn.hosting.processes.child_cluster import ClusterPlan

    folder = state_folder(invocation.env, name)
    _check_no_node_is_left_out(folder, count)
    plan = ClusterPlan(
        folder=folder,
        cluster=loaded.settings.cluster,
        base_port=_DEFAULT_PORT if base_port is None else base_port,
        search=base_port is None,
        apps=apps,
        keys=_ensure_keys(folder / "keys", count) if keys else None,
    )
    # The dashboard's address, or empty for none. With `--base-port 0`, the dashboard takes any free port too.
    page = "" if no_dashboard else "127.0.0.1:0" if base_port == 0 else DEFAULT_LISTEN
    up_options = UpOptions(
        plan, count, demo=demo, stay=not end, restart=restart, settings=loaded.settings, dashboard=page
    )
    with contextlib.ExitStack() as exit_stack:
        console = _UpConsole(invocation, store, name, plan, demo, exit_stack)
        return asyncio.run(
            up(up_options, ClusterReporter(console.ready, console.fact, note, console.result, console.dashboard))
        )


def state_folder(env: Mapping[str, str], name: str) -> Path:
    """Create and return the folder in which this working directory's cluster `name` keeps its data and logs.

    Raises:
        ConfigError: The folder cannot be created.
    """
    here = Path.cwd()
    own = f"{name}-{here.name[:_LABEL_MAX]}-{zlib.crc32(os.fsencode(here)):08x}"
    folder = user_folder(env, "XDG_STATE_HOME", ".local/state") / own
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        raise ConfigError(
            f"{folder} cannot be made: {error.strerror or error}",
            hint="set XDG_STATE_HOME to a directory that this user may write to",
        ) from error
    return folder


def _check_no_node_is_left_out(folder: Path, count: int) -> None:
    """Refuse to start fewer nodes than hold the cluster's data, because they may lack a majority."""
    from fdn.hosting.data_folders import holds_data

    if left_out := [number for number in range(count + 1, _NODES_MAX + 1) if holds_data(folder / f"n{number}")]:
        raise ConfigError(
            f"{folder} holds the data of {left_out[-1]} nodes, and this command starts {count}",
            hint=f"run `fdn up {left_out[-1]}`; to start afresh, pass another --name, or move that folder aside",
        )


def _ensure_keys(path: Path, count: int) -> Path:
    """Return a folder with a key for each participant. The keys of an earlier run are reused."""
    from fdn.hosting.processes.child_cluster import DRIVER, VIEWER
    from fdn.keys.authorized import AuthorizedKey
    from fdn.keys.key_files import AUTHORIZED, KeyFolder
    from fdn.keys.rules import EVERYTHING, Rule
    from fdn.transports.zmq.keypair import new_keypair

    folder = KeyFolder(path)
    if not (path / AUTHORIZED).exists():
        folder.init()
    known = folder.authorized()
    for name in [*(f"n{number + 1}" for number in range(count)), DRIVER, VIEWER]:
        if not known.entries_of(name):
            public, secret = new_keypair()
            # `DRIVER` is the demonstration's own node. `VIEWER` is the client whose key other commands use.
            folder.issue(AuthorizedKey("client" if name == VIEWER else "node", name, public), secret)
    folder.set_rule(Rule("allow", VIEWER, EVERYTHING, ">"))  # this key is for the user that started the cluster
    return path


class _UpConsole:
    """Prints the progress of `fdn up`, and writes the context through which other commands find the cluster.

    JSON has one object a line, so that a parent process can read it while this process keeps running.
    """

    def __init__(
        self,
        invocation: Invocation,
        store: ContextStore,
        name: str,
        plan: "ClusterPlan",
        demo: bool,
        exit_stack: contextlib.ExitStack,
    ) -> None:
        self._invocation = invocation
        self._store = store
        self._name = name
        self._plan = plan
        self._demo = demo
        self._exit_stack = exit_stack
        # The dashboard's link. `dashboard` sets it before `ready` is called.
        self._link: str | None = None

    def dashboard(self, link: str) -> None:
        self._link = link

    def ready(self, rows: Sequence[dict[str, Any]], form_s: float) -> None:
        """Make the cluster's context current until the command ends, and print the nodes."""
        addresses = tuple(row["endpoint"] for row in rows)
        key_file = self._plan.key_file()
        context = ClusterContext(join=addresses, cluster=self._plan.cluster, key_file=key_file, pid=os.getpid())
        self._exit_stack.enter_context(self._store.temporary(self._name, context))
        if self._invocation.is_json:
            if not self._demo:  # the demo prints only one JSON object, its result
                Printer(Output.NDJSON).emit(
                    {
                        "event": "ready",
                        "pid": os.getpid(),
                        "cluster": self._plan.cluster,
                        "context": self._name,
                        "form_s": form_s,
                        "nodes": rows,
                        "dashboard": self._link,
                    }
                )
            elif self._link:
                note(f"dashboard: {self._link}")
            return
        columns = [Column("name"), Column("pid"), Column("endpoint"), Column("node", "NODE ID"), Column("log")]
        self._invocation.emit(rows, *columns)
        note(f"{len(rows)} nodes see each other after {form_s:.2f} s")
        note(f'other commands find them (context "{self._name}"), such as: fdn members')
        if self._link:
            note(f"dashboard: {self._link}")

    def fact(self, text: str) -> None:
        """Print one line of the demonstration; with JSON output, on standard error."""
        click.echo(text, err=self._invocation.is_json)

    def result(self, result: dict[str, Any]) -> None:
        if self._invocation.is_json:
            Printer(Output.NDJSON).emit(result)
