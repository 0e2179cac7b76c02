"""`fdn run`: serves apps in this process, or in supervised worker processes.

With `--workers`, `--supervise` or `--reload`, each node is a child process that runs `fdn node run`. The supervisor
restarts a child that dies, and with `--reload` replaces the children when the source changes.
"""

import asyncio
import json
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import click

from fdn.cli.examples import examples
from fdn.cli.node_launcher import NodeOptions, node_options, serve
from fdn.cli.options import Invocation, output_options
from fdn.cli.output import note
from fdn.hosting.init_process import leave_pid_1
from fdn.settings.config_file import LoadedSettings
from fdn.settings.fields import TEMPORARY
from fdn.transports.channel import Channel
from fdn.values.addresses import Bind, parse_listen

__all__ = ("command",)

_WORKERS_MAX: Final = 64
_KILL_AFTER_S: Final = 5.0  # added to a node's own drain and stop timeouts before it is killed


@examples(
    "fdn run shop.app:app",
    "fdn run shop.app:app --reload  # while you write it",
    "fdn run shop.app:app --workers 4 --join 127.0.0.1:7400",
    "fdn run shop.app:make_app  # a function without arguments that makes one",
)
@click.command("run")
@output_options
@node_options
@click.option("--reload", is_flag=True, help="Restart when the app's source changes.")
@click.option("--supervise", is_flag=True, help="Run the node as a child process, and restart it when it dies.")
@click.option(
    "--workers",
    type=click.IntRange(1, _WORKERS_MAX),
    default=1,
    show_default=True,
    help="Processes, each a node with ports of its own.",
)
@click.argument("apps", metavar="MODULE:APP...", nargs=-1, required=True)
@click.pass_obj
def command(
    invocation: Invocation, /, apps: tuple[str, ...], reload: bool, supervise: bool, workers: int, **given: Any
) -> int:
    """Serve an app. The first Ctrl-C drains it; the second stops it immediately.

    MODULE:APP names an fdn.App, or a function without arguments that makes one; modules are found from the current
    directory too. With --workers, each process is a node of its own, named NAME-1, NAME-2 and so on. A worker that dies
    is restarted, and none outlives this command. With --reload, they are replaced when the app's source changes.
    """
    options = NodeOptions.of(**given)
    loaded = options.load(invocation)
    if workers == 1 and not reload and not supervise:
        return serve(invocation, options, apps, loaded)
    if workers > 1 and "=" in loaded.settings.advertise:
        raise click.UsageError("--workers: a map of ports in --advertise is for one node; give it a host")
    if workers > 1 and loaded.settings.key_file:
        raise click.UsageError("--workers: a key is for one node; start each with a key_file of its own")
    # The slow imports come after the settings have been validated.
    from fdn.hosting.app_loader import source_folders
    from fdn.hosting.processes import node_supervisor as processes

    folders = source_folders(apps)  # also rejects a bad app name before any process starts

    def plan_workers(loaded: LoadedSettings, former_name: str = "") -> processes.WorkerOptions:
        plans = _worker_plans(options, loaded, apps, workers, former_name, invocation.context)
        base_name = plans[0].name.removesuffix("-1") if workers > 1 else plans[0].name
        return processes.WorkerOptions(
            plans=plans,
            seeds=loaded.settings.join,
            # `looks` is true if any discovery source is configured.
            has_discovery=loaded.settings.discovery.looks,
            stop_timeout_s=loaded.settings.drain_timeout_s + loaded.settings.stop_timeout_s + _KILL_AFTER_S,
            watch=_watched_folders(folders) if reload else None,
            reread=lambda: plan_workers(options.load(invocation), base_name),
        )

    leave_pid_1()  # before the plan, because a forked child does not inherit the claim of the default folder
    worker_options = plan_workers(loaded)
    for name in loaded.ignored:
        note(f"note: {name} is not a setting; ignored")
    return asyncio.run(
        processes.supervise(worker_options, processes.WorkerReporter(lambda rows: _print_ready(invocation, rows), note))
    )


def _worker_plans(
    options: NodeOptions, loaded: LoadedSettings, apps: Sequence[str], count: int, former_name: str, context: str
) -> "list[Any]":
    """Return the name and command line of each worker. Each has its own ports and data folder."""
    from fdn.hosting import data_folders
    from fdn.hosting.processes.node_supervisor import WorkerPlan
    from fdn.keys.key_files import read_key
    from fdn.runtime.membership.identity import default_name, stored_name

    settings = loaded.settings
    root = Path(data_folders.DEFAULT_ROOT).absolute()
    default_folder = data_folders.default_folder(settings, root, lambda text: note(f"note: {text}"))
    data_dir = default_folder or settings.data_dir
    has_subfolders = count > 1 and data_dir not in ("", TEMPORARY)
    base = settings.name
    if not base and count == 1:
        base = read_key(settings.key_file).entry.name if settings.key_file else stored_name(data_dir)
    earlier = data_folders.worker_folders(data_dir) if has_subfolders else []
    # No other command shares a default folder, so a worker that still runs there is about to end.
    idle = [it.name for it in earlier if default_folder or data_folders.is_stopped(it)]
    # Reuse the name of an earlier run, so that its workers find their data folders again.
    base = base or former_name or next((name.removesuffix("-1") for name in idle if name.endswith("-1")), "")
    base = base or default_name()  # chosen here, so that a worker keeps its name across restarts
    # A node whose `join` names its first port must take that port when it is free, or it finds no seed.
    may_be_seed = any(seed.endswith(f":{settings.bind_address.port}") for seed in settings.join)
    # With a map in `advertise`, a start report does not tell the bound port.
    keeps_port = settings.bind_address.search and not may_be_seed and "=" not in settings.advertise
    plans = []
    for number in range(count):
        name = f"{base}-{number + 1}" if count > 1 else base
        folder = os.path.join(data_dir, name) if has_subfolders else data_dir
        # A node takes one port for each channel.
        bind = _offset_address(settings.bind, settings.bind_address, number * len(Channel))
        arguments = options.arguments(
            name=name,
            bind=bind,
            http=settings.http and _offset_address(settings.http, parse_listen(settings.http), number),
            dns=settings.dns and _offset_address(settings.dns, parse_listen(settings.dns), number),
            data_dir="" if default_folder else folder,
            context=context,
        )
        plan = WorkerPlan(
            name=name,
            arguments=("node", "run", *arguments, *apps),
            sticky_bind=bind if keeps_port else "",
            default_folder=folder if default_folder else "",
        )
        plans.append(plan)
    if not settings.stateless:
        data_folders.check_no_data_is_hidden(data_dir, [plan.name for plan in plans] if count > 1 else ())
    return plans


def _offset_address(written: str, bind: Bind, offset: int) -> str:
    """Return a worker's address: the first worker's port plus an offset."""
    # Port 0 gives each worker any free port.
    if bind.port == 0:
        return written
    stem = written.removesuffix("+").rpartition(":")[0]
    # A trailing `+` lets the worker take the next free port.
    return f"{stem}:{bind.port + offset}{'+' * bind.search}"


def _watched_folders(folders: Sequence[Path]) -> list[Path]:
    """Return the folders that `--reload` watches.

    If any source folder is inside the current directory, that is the current directory alone, because it also holds
    `fdn.toml`. Otherwise it is the source folders.
    """
    here = Path.cwd().resolve()
    if any(folder == here or here in folder.parents for folder in folders):
        return [here]
    return [*folders]


def _print_ready(invocation: Invocation, rows: Sequence[Mapping[str, Any]]) -> None:
    """Announce on standard output that the workers are ready."""
    if invocation.is_json:
        line = {
            "event": "ready",
            "pid": os.getpid(),
            "workers": [{key: row[key] for key in row if key != "event"} for row in rows],
        }
        sys.stdout.write(json.dumps(line) + "\n")  # always one line, which a parent process reads
    else:
        for row in rows:
            sys.stdout.write(f"worker {row['name']} is ready at {row['endpoint']} (pid {row['pid']})\n")
    sys.stdout.flush()
