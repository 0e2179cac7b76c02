"""The shared code of `fdn node run` and `fdn run`: a node's command-line options, and running it in this process."""

import dataclasses
import gc
import json
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import click

from fdn.cli.options import DEFAULT_TARGET, Invocation, split_addresses, stacked
from fdn.cli.output import note
from fdn.errors import Error
from fdn.settings.config_file import LoadedSettings
from fdn.settings.environments import ENVIRONMENTS
from fdn.values.collector_pause import collector_paused

if TYPE_CHECKING:
    from fdn.node import Node
    from fdn.settings import Settings

__all__ = ("NodeOptions", "node_options", "serve")

_Command = TypeVar("_Command", bound=Callable[..., Any])


class NodeOptions(NamedTuple):
    """A node's command-line options, before they are merged with the other sources of settings.

    Attributes:
        config: The only settings file to read.
        context: The context whose cluster to join.
        flags: Settings by their full keys; None counts as not given.
    """

    config: Path | None
    context: str | None
    flags: Mapping[str, object]

    @classmethod
    def of(
        cls,
        *,
        config: Path | None,
        context: str | None,
        join: tuple[str, ...],
        discover: tuple[str, ...] = (),
        alone: bool,
        insecure: bool,
        stateless: bool = False,
        concurrency: int | None = None,
        **flags: str | None,
    ) -> "NodeOptions":
        """Build the options from the keyword arguments that click passes to the command.

        Raises:
            click.UsageError: The options conflict.
        """
        if alone and join:
            raise click.UsageError("--alone conflicts with --join: leave one of them out")
        sources = tuple(filter(None, discover))  # `--discover=` clears the sources of the settings files
        if alone and sources:
            raise click.UsageError("--alone conflicts with --discover: leave one of them out")
        # An absent `--insecure` becomes None, so that it does not override the other sources of settings.
        given: dict[str, object] = {**flags, "insecure": insecure or None}
        if stateless:
            given["stateless"] = True
        if concurrency is not None:
            given["tasks.concurrency"] = str(concurrency)
        # With `--alone`, this value and the next two are empty, which overrides the context and the settings files.
        if alone or join:
            given["join"] = split_addresses(join)
        if alone or discover:
            given["discovery.sources"] = sources
        if alone or discover == ("",):
            given["discovery.libcluster_topologies"] = ""
        return cls(config, context, given)

    def load(self, invocation: Invocation) -> LoadedSettings:
        """Load the effective settings, rereading the files. `bind` defaults to the ports that commands probe."""
        invocation.context = self.context or invocation.context
        context = invocation.context_file() if invocation.context else None
        flags = {"join": invocation.join or None, **self.flags}
        with collector_paused():  # the first call imports the settings of all parts
            from fdn.hosting.node_settings import load_node_settings

            loaded = load_node_settings(flags, invocation.env, context, self.config)
        if loaded.origins["bind"] != "default":
            return loaded
        # The `+` lets the node take the next free port.
        return dataclasses.replace(loaded, settings=dataclasses.replace(loaded.settings, bind=f"{DEFAULT_TARGET}+"))

    def arguments(self, **overrides: str) -> list[str]:
        """Return these options as command-line arguments for a child process, without `--join` and `--context`.

        A value in `overrides` overrides its option, and an empty value drops the option.
        """
        # The settings that do not have the form `--key=value`. All but `join` are added below.
        lists = ("join", "discovery.sources", "insecure", "stateless")
        given = {key: value for key, value in self.flags.items() if key not in lists and value} | overrides
        words = [f"--{key.removeprefix('tasks.').replace('_', '-')}={value}" for key, value in given.items() if value]
        sources = self.flags.get("discovery.sources")
        if isinstance(sources, tuple):
            words += [f"--discover={source}" for source in sources or ("",)]
        words += [f"--{flag}" for flag in ("insecure", "stateless") if self.flags.get(flag)]
        return words + ([f"--config={self.config}"] if self.config is not None else [])


def node_options(command: _Command) -> _Command:
    """Add a node's options to a command. The command passes their values to `NodeOptions.of`."""
    return stacked(
        command,
        click.option("--config", type=click.Path(path_type=Path), help="The only file of settings to read."),
        click.option("--context", metavar="NAME", help="The context whose cluster to join."),
        click.option(
            "-j", "--join", multiple=True, metavar="HOST:PORT", help="A node of the cluster; may be repeated."
        ),
        click.option(
            "--discover",
            multiple=True,
            metavar="SOURCE",
            help="A discovery source: dns://NAME:PORT, srv://NAME, ...",
        ),
        click.option("--alone", is_flag=True, help="Join no cluster, regardless of the settings."),
        click.option("--name", help="The node's name, unique in the cluster."),
        click.option(
            "--bind",
            metavar="ENDPOINT",
            help="Where to listen: tcp://HOST:PORT; port 0 for any (default: 7400 on this machine, or the next free).",
        ),
        click.option("--advertise", metavar="HOST", help="The address that peers dial, if it differs from --bind."),
        click.option("--cluster", metavar="NAME", help="The cluster's name."),
        click.option(
            "--http", metavar="HOST:PORT", help="Address of the HTTP listener, for Consul clients and Prometheus."
        ),
        click.option(
            "--dns", metavar="HOST:PORT", help="Address of the DNS listener, for names such as web.service.fdn."
        ),
        click.option(
            "--data-dir",
            metavar="DIR",
            help="Directory for the node's identity and data (default: a folder below ./fdn-data).",
        ),
        click.option(
            "--environment",
            type=click.Choice([*ENVIRONMENTS]),
            help="Apply this environment's defaults to unset settings.",
        ),
        click.option("--preset", type=click.Choice(["local", "lan", "wan"]), help="Timings of the failure detector."),
        click.option("--expect", metavar="N", help="Start consensus once N nodes with this value have met."),
        click.option(
            "--concurrency",
            type=click.IntRange(0),
            metavar="N",
            help="Run at most N tasks and workflow steps at once on each node; 0 for no limit.",
        ),
        click.option("--stateless", is_flag=True, help="Never vote, and hold no copy of the cluster's state."),
        click.option(
            "--key-file", metavar="FILE", help="The node's secret key; enables encryption and authentication."
        ),
        click.option("--insecure", is_flag=True, help="Listen beyond this machine without keys."),
    )


def serve(invocation: Invocation, options: NodeOptions, apps: Sequence[str], loaded: LoadedSettings) -> int:
    """Run one node with these apps until it is stopped, and return the exit status.

    Raises:
        BadRequest: A name in `apps` does not refer to an app.
        Error: The node could not start.
    """
    launched_at = time.monotonic()
    # The slow imports come after the settings have been validated.
    with collector_paused():
        from fdn.cli.app_import import importing_apps
        from fdn.hosting.app_loader import load_app
        from fdn.hosting.data_folders import DEFAULT_FOLDER, DEFAULT_ROOT
        from fdn.hosting.init_process import leave_pid_1
        from fdn.hosting.node_main import make_node, run_node
        from fdn.hosting.process_tuning import settle_process
        from fdn.hosting.restarts import ProcessRestarter

        gc.freeze()  # so `settle_process` scans only the objects of the apps

    leave_pid_1()
    restarter = ProcessRestarter(may_exec=True)
    for name in loaded.ignored:
        note(f"note: {name} is not a setting; ignored")
    root = Path(DEFAULT_ROOT).absolute()  # an app's import may change the working directory
    try:
        with importing_apps(apps, loaded):
            services = [load_app(name) for name in apps]
        settle_process()
        node = make_node(services, loaded.settings, root, lambda text: note(f"note: {text}"))
        node._set_loaded(loaded)
    except Exception as error:
        restarter.on_failure(error)
        raise
    node._import_s = time.monotonic() - launched_at

    def on_ready(node: Node) -> None:
        # The restarter appends its arguments to the command line. After a `--`, they would not count as options.
        if not loaded.settings.name and "--" not in sys.orig_argv:
            restarter.arguments = [f"--name={node.name}"]  # a generated name outlives the restart
        if not loaded.settings.name:  # the next process must not choose another folder, by its name or a freed claim
            restarter.environment[DEFAULT_FOLDER] = node.settings.data_dir if node._has_default_folder else ""
        if taken := _taken_port_note(loaded.settings, node.endpoint, len(node.members())):
            note(taken)
        _print_ready(invocation, node)

    return run_node(
        node,
        on_ready=on_ready,
        restarter=restarter,
        on_hangup=lambda: note(_check_config_on_sighup(lambda: options.load(invocation), loaded.settings, node)),
        notify=note,
    )


def _taken_port_note(settings: "Settings", endpoint: str, member_count: int) -> str:
    """Return a note if a process outside the node's cluster holds the first port of `bind`, or else ""."""
    bind = settings.bind_address
    may_have_peers = member_count > 1 or settings.join or settings.discovery.looks
    if may_have_peers or not bind.search or settings.advertise or endpoint.endswith(f":{bind.port}"):
        return ""
    return f"note: port {bind.port} is taken by another process; pass --join {endpoint} to commands for this node"


def _print_ready(invocation: Invocation, node: "Node") -> None:
    """Announce on standard output that the node is ready."""
    if invocation.is_json:
        line = {
            "event": "ready",
            "node": node.id,
            "name": node.name,
            "endpoint": node.endpoint,
            "endpoints": dict(node.endpoints),
            "pid": os.getpid(),
        }
        sys.stdout.write(json.dumps(line) + "\n")  # always one line, which a parent process reads
    else:
        others = sum(member.reachable for member in node.members()) - 1
        sys.stdout.write(
            f"node {node.name} is ready at {node.endpoint} (cluster {node.settings.cluster}, "
            f"{others} other member{'s' * (others != 1)}, pid {os.getpid()})\n"
        )
    sys.stdout.flush()


def _check_config_on_sighup(load: Callable[[], LoadedSettings], running: "Settings", node: "Node") -> str:
    """Reload the configuration after SIGHUP, and return a message that lists the changed settings.

    A running node applies none of them, so the message says that they need a restart.
    """
    from fdn.settings import setting_fields, value_of

    try:
        settings = load().settings
        edited = [path for holder in node._holders for path in holder.tree.edited_paths()]
    except Error as error:
        return f"SIGHUP: the configuration is invalid, and the node keeps its settings: {error}"
    changed = [key for key, _ in setting_fields() if value_of(settings, key) != value_of(running, key)]
    changed += ["services"] * (settings.services != running.services)
    if not changed and not edited:
        return "SIGHUP: the configuration is valid and unchanged"
    needs = {"a restart": changed, "`fdn config drift --fix` or a restart": edited}
    clauses = (f"these changes need {what}: {', '.join(keys)}" for what, keys in needs.items() if keys)
    return f"SIGHUP: the configuration is valid; {'; '.join(clauses)}"
