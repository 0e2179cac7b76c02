"""The root of the `fdn` command: dispatches to a command, and turns its result or error into an exit status.

A command is a module with a click command named `command`. The module is imported only when it is called, so the cost
of `fdn --help` does not grow with the number of commands.
"""

import errno
import gc
import importlib
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

import click

import fdn
from fdn.cli.arguments import protect_values, refuse_empty_selectors
from fdn.cli.command_aliases import advice_for, find_command
from fdn.cli.completers import COMPLETE_VARIABLE
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode, report
from fdn.cli.options import Invocation, output_options, target_options
from fdn.cli.output import escape_unencodable
from fdn.errors import BadRequest, Error
from fdn.parts import PARTS
from fdn.values.collector_pause import collector_paused

__all__ = ("COMMANDS", "HEADINGS", "main", "root", "run")

# Name -> (module, one line of help). A test checks that each line matches the command's own help.
COMMANDS: Final[Mapping[str, tuple[str, str]]] = {
    "up": ("fdn.cli.up", "Run a cluster of N nodes on this machine, until Ctrl-C."),
    "run": ("fdn.cli.run", "Serve an app. The first Ctrl-C drains it; the second stops it immediately."),
    "node": ("fdn.cli.node", "Run a node in this process."),
    "agent": ("fdn.cli.agent", "The same as `fdn node run`."),
    "members": ("fdn.cli.members", "List the members of the cluster, as one node sees them."),
    "why": ("fdn.cli.why", "Show why a member is suspect or dead, and which members reported it."),
    "info": ("fdn.cli.info", "Describe the node that answers, or the member named NODE."),
    "join": ("fdn.cli.join", "Make the node that answers join the cluster of other nodes."),
    "discover": ("fdn.cli.discover", "Look for the nodes of a cluster, and say how each was found."),
    "migrate": ("fdn.cli.migrate", "Convert the settings of other systems to fdn settings."),
    "leave": ("fdn.cli.leave", "Drain a node, and make it leave the cluster and exit."),
    "service": ("fdn.cli.service", "List, call and inspect the cluster's services."),
    "request": ("fdn.cli.request", "Call a service; short for `fdn service call`."),
    "pub": ("fdn.cli.pub", "Publish events."),
    "sub": ("fdn.cli.sub", "Print the events of a subject or pattern, as they come."),
    "reply": ("fdn.cli.reply", "Serve NAME (a service.method, or a plain name) until Ctrl-C."),
    "bridge": ("fdn.cli.bridge", "Link programs with plain ZeroMQ sockets to the cluster, until Ctrl-C."),
    **{name: command for part in PARTS for name, command in part.commands.items()},
    "channel": ("fdn.cli.channel", "Show a node's channels and their traffic."),
    "rtt": ("fdn.cli.rtt", "Measure round trips to the other nodes, by channel."),
    "reachability": ("fdn.cli.reachability", "Show which members each live member can reach."),
    "topology": ("fdn.cli.topology", "Show and change the cluster's topology."),
    "keys": ("fdn.cli.keys", "Manage the keys that let nodes and clients connect."),
    "acl": ("fdn.cli.acl", "Manage the permissions of a cluster that has keys."),
    "audit": ("fdn.cli.audit", "Read a node's audit log of refusals and authorisation changes."),
    "bench": (
        "fdn.cli.bench",
        "Run benchmarks of casts, calls, events, streams and mixed load.",
    ),
    "soak": ("fdn.cli.soak", "Send checked traffic through a cluster, and report lost work and outages."),
    "debug": ("fdn.cli.debug", "Inspect running nodes, and decode wire frames."),
    "context": ("fdn.cli.context", "Name clusters, and choose which one commands talk to."),
    "completion": ("fdn.cli.completion", "Print the shell completion script."),
    "cheat": ("fdn.cli.cheat", "Show worked examples, by topic."),
    "deploy": (
        "fdn.cli.deploy",
        "Print Kubernetes manifests, a systemd unit or a Compose file.",
    ),
    "new": ("fdn.cli.new", "Create an app, or add a service to one."),
    "version": ("fdn.cli.version", "Show the versions of fdn and of what it runs on."),
}

_EVERYDAY: Final = "Everyday commands"  # `fdn --help` describes these commands, and only names the others

# The order of `fdn --help`. A command that no heading names comes last.
HEADINGS: Final = {
    _EVERYDAY: "new run up members top problems logs task service doctor cheat",
    "Calls and events": "request reply pub sub stream events bridge",
    "Actors, models and code": "actor model code schema partition",
    "Shared state": "kv config lock semaphore election barrier queue quorum",
    "Monitoring": "dashboard clients alerts metrics trace errors journal forecast anomalies capacity advise heal tune",
    "Nodes": "node agent info join leave restart retire discover topology raft federation",
    "Deployment and recovery": "deploy upgrade backup restore migrate",
    "Security": "keys acl audit",
    "Diagnosis": "why reachability rtt channel debug bench soak",
    "This command": "context completion version",
}

_TYPED_COMMAND_KEY: Final = "fdn.typed"  # key in `Context.meta`: the command's path and arguments
_NO_SPACE_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


class _LazyGroup(click.Group):
    """The root group. It imports commands on demand, resolves aliases, and adds advice to usage errors."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        with collector_paused():
            command = importlib.import_module(COMMANDS[cmd_name][0]).command
        assert isinstance(command, click.Command)
        for part in PARTS:
            if cmd_name in part.subcommands:
                # The import adds the part's subcommands to `command`.
                importlib.import_module(part.subcommands[cmd_name])
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        # click sets `resilient_parsing` during shell completion.
        if args[0].startswith("-") or ctx.resilient_parsing:
            return super().resolve_command(ctx, args)
        path, command, arguments = find_command(ctx, args)
        if not path:  # `fdn help`
            click.echo(ctx.get_help())
            ctx.exit()
        ctx.meta[_TYPED_COMMAND_KEY] = path, arguments
        arguments = protect_values(command, arguments)
        refuse_empty_selectors(ctx, path, command, arguments)
        return super().resolve_command(ctx, [*path, *arguments])

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        # Add advice, unless no command was resolved or the error's message is only the help text.
        except click.UsageError as error:
            if (
                _TYPED_COMMAND_KEY not in ctx.meta
                or error.ctx is None
                or error.format_message() == error.ctx.get_help()
            ):
                raise
            advice = advice_for(*ctx.meta[_TYPED_COMMAND_KEY])
            takes_values = any(isinstance(each, click.Argument) for each in error.ctx.command.params)
            if not advice and takes_values and isinstance(error, click.NoSuchOption | click.BadOptionUsage):
                advice = "write -- before a value that starts with a dash"
            if not advice:
                raise
            raise click.UsageError(f"{error.format_message().rstrip('.')}; {advice}", error.ctx) from None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        groups = {heading: names.split() for heading, names in HEADINGS.items()}
        listed = {name for names in groups.values() for name in names}
        groups["Other commands"] = [name for name in COMMANDS if name not in listed]
        with formatter.section(_EVERYDAY):
            formatter.write_dl([(name, COMMANDS[name][1]) for name in groups.pop(_EVERYDAY) if name in COMMANDS])
        rows = [
            (f"{heading}:", " ".join(present))
            for heading, names in groups.items()
            if (present := [name for name in names if name in COMMANDS])  # a removed part has no commands
        ]
        with formatter.section("More commands (see `fdn COMMAND --help`)"):
            formatter.write_dl(rows)


@examples("fdn up 3", "fdn members", "fdn service call math.add '[2, 3]'", "fdn cheat")
@click.group(cls=_LazyGroup, invoke_without_command=True, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(fdn.__version__, message="fdn %(version)s")
@output_options
@target_options
@click.pass_context
def root(ctx: click.Context) -> None:
    """Start nodes, and operate a running cluster.

    A command finds its node in this order: --join, FDN_JOIN, the current context (`fdn up` sets one), fdn.toml.
    Otherwise it tries 127.0.0.1:7400, then 7404 and so on.
    """
    if ctx.invoked_subcommand is None:
        click.echo(ctx.get_help(), err=True)
        ctx.exit(ExitCode.USAGE)


def run(args: Sequence[str]) -> int:
    """Run one command and return its exit status. Errors are reported on standard error.

    A command may return an integer as its status. A command that returns None has succeeded.
    """
    invocation = Invocation()
    try:
        # Not `root.main`: how it treats interrupts and broken pipes differs between releases of click.
        with root.make_context("fdn", list(args), obj=invocation) as ctx:
            status = root.invoke(ctx)
        sys.stdout.flush()
        return status if isinstance(status, int) else ExitCode.OK
    except click.exceptions.Exit as end:
        return end.exit_code
    except click.Abort:
        sys.stderr.write("aborted; nothing was done\n")
        return ExitCode.FAILED
    except (Error, click.ClickException) as error:
        # A mistake in the options may have kept --json from being read.
        return report(error, invocation.is_json or "--json" in args)
    except UnicodeEncodeError as error:
        unencodable = BadRequest(
            f"{error.object!r:.200} is not valid {error.encoding}", hint="convert it, as with `iconv -f latin1 -t utf8`"
        )
        return report(unencodable, invocation.is_json or "--json" in args)
    except KeyboardInterrupt:
        return ExitCode.INTERRUPTED
    except BrokenPipeError:
        _drop_output()  # the reader, such as `| head`, has closed the pipe
        return ExitCode.FAILED
    except OSError as error:
        if error.errno not in _NO_SPACE_ERRNOS:
            raise
        _drop_output()
        where = error.filename or "the output"
        full = Error(f"{where} cannot be written: {error.strerror}", hint="make room, or write elsewhere")
        return report(full, invocation.is_json or "--json" in args)


def _drop_output() -> None:
    """Redirect standard output to /dev/null, so that flushing its buffer at exit cannot fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def main() -> None:
    """Run the `fdn` command with the process's arguments, and exit."""
    # The parent may have closed the standard streams (`>&-`). The next file or socket would then get their descriptors.
    sys.stdin = sys.stdin or open(os.devnull)  # noqa: SIM115  # all three stay open until exit
    sys.stdout = sys.stdout or open(os.devnull, "w")  # noqa: SIM115
    sys.stderr = sys.stderr or open(os.devnull, "w")  # noqa: SIM115
    escape_unencodable(sys.stdout)
    if COMPLETE_VARIABLE in os.environ:
        from fdn.cli.completion import complete

        sys.exit(complete(root, os.environ))
    status = run(sys.argv[1:])
    if "fdn.hosting.app_loader" not in sys.modules:  # an app's objects may need their finalizers
        gc.freeze()  # the collections at exit would take about a sixth of a short command's time
    sys.exit(status)
