"""The options that all commands share, and the `Invocation` that collects their values.

These options may come before or after the command's name (`fdn --json members`, `fdn members --json`), and the later
one wins. A command receives the invocation through `@click.pass_obj`.
"""

import contextlib
import dataclasses
import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from fdn.cli.output import Column, Output, Printer, note, printable
from fdn.errors import ConfigError, Unreachable
from fdn.values.durations import NO_LIMIT_S
from fdn.values.text import unquote
from fdn.values.text_files import user_path
from fdn.values.units import parse_duration, parse_long_duration

if TYPE_CHECKING:  # imported at first use, because `fdn --help` needs no settings
    from fdn.cli.context_store import ContextStore
    from fdn.settings.config_file import LoadedSettings

__all__ = (
    "DEFAULT_TARGET",
    "Invocation",
    "UserPath",
    "cluster_options",
    "default_target",
    "duration",
    "long_duration",
    "operator_name",
    "output_options",
    "split_addresses",
    "stacked",
    "target_options",
)

DEFAULT_TARGET: Final = "tcp://127.0.0.1:7400"
_PORTS: Final = range(7400, 7432, 4)  # the base ports that successive nodes with `bind = "tcp://127.0.0.1:7400+"` take

_Command = TypeVar("_Command", bound=Callable[..., Any])


class UserPath(click.Path):
    """A path option type that expands `~`, which a shell does not do in `--dir=~/keys`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Expand the path, then validate it as `click.Path` does."""
        try:
            return super().convert(user_path(value), param, ctx)
        except ValueError as error:
            self.fail(str(error), param, ctx)


def duration(text: str) -> float:
    """Parse a duration option, given in seconds or with a unit. `inf` sets no limit."""
    try:
        return min(parse_duration(text), NO_LIMIT_S)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def long_duration(text: str) -> float:
    """Parse a duration option that may span months. "6M" is then ambiguous between minutes and months."""
    try:
        return min(parse_long_duration(text), NO_LIMIT_S)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@dataclass(slots=True)
class Invocation:
    """The state of one run of the `fdn` command: the shared options, and the settings and context they select.

    Attributes:
        output: The output format.
        color: Whether colour is allowed at all.
        context: The context that `--context` names, or empty.
        join: The addresses that `--join` names.
        timeout_s: How long a command may wait for the cluster.
        env: The environment variables.
    """

    output: Output = Output.TABLE
    color: bool = True
    context: str = ""
    join: tuple[str, ...] = ()
    timeout_s: float = 5.0
    env: Mapping[str, str] = dataclasses.field(default_factory=lambda: os.environ)
    # Keeps the note about an ignored context to one per run, although the settings are loaded repeatedly.
    _has_noted_ignored_context: bool = False

    @property
    def is_json(self) -> bool:
        """Whether the output format is JSON or NDJSON."""
        return self.output in (Output.JSON, Output.NDJSON)

    @property
    def printer(self) -> Printer:
        """A printer for standard output, with the selected format and colour."""
        colored = self.color and not self.env.get("NO_COLOR") and sys.stdout.isatty()
        return Printer(self.output, colored)

    def emit(self, data: object, *columns: Column) -> None:
        """Print the result; see `Printer.emit`."""
        self.printer.emit(data, columns)

    def report(self, text: str, /, **facts: object) -> None:
        """Print the result of an action: `facts` as JSON, or else `text`, which may contain untrusted data."""
        if self.is_json:
            self.emit(facts)
        else:
            click.echo(printable(text))

    @property
    def contexts(self) -> "ContextStore":
        """The user's contexts."""
        from fdn.cli.context_store import ContextStore

        return ContextStore.of_user(self.env)

    def context_file(self) -> Path | None:
        """Return the file of the context that `--context` or `FDN_CONTEXT` names, or else of the current context.

        Return None if there is no context, or if the current context's cluster has ended. The context of an `fdn up`
        in another folder is also left out if `./fdn.toml` names a cluster.

        Raises:
            NotFound: The named context does not exist.
            Unreachable: The named context belongs to a cluster that has ended.
        """
        store = self.contexts
        named = self.context or unquote(self.env.get("FDN_CONTEXT", ""))
        name = named or store.current()
        if not name or (not named and name not in store.names()):
            return None
        context = store.read(name)
        if context.ended:
            text = f'context "{name}" belongs to process {context.pid}, which has ended'
            if named:
                raise Unreachable(text, hint="start the cluster again (fdn up), or name a node: --join HOST:PORT")
            # The user did not name this context: a killed `fdn up` has left it behind.
            if not self._has_noted_ignored_context:
                self._has_noted_ignored_context = True
                note(f"note: {text}; it is ignored")
            return None
        if not named and context.pid and _runs_elsewhere(context.pid) and _project_names_cluster():
            return None
        return store.path(name)

    def load(self, flags: Mapping[str, object] | None = None, config: Path | None = None) -> "LoadedSettings":
        """Load a command's settings from the flags, the environment, the context and the settings files.

        Args:
            flags: The command's own flags, by the settings' full keys; None counts as not given.
            config: The one file to read in place of the usual ones.
        """
        from fdn.settings.config_file import load

        given = {"join": self.join or None, **(flags or {})}
        return load(given, self.env, self.context_file(), None if config is None else [config])

    def targets(self) -> tuple[str, ...]:
        """Return the base addresses of the nodes to connect to, in the order to try."""
        return self.load().settings.join or (default_target(),)


def _runs_elsewhere(pid: int) -> bool:
    try:
        return not os.path.samefile(f"/proc/{pid}/cwd", ".")
    except OSError:
        return True


def _project_names_cluster() -> bool:
    """Return whether the settings file of the working directory says which cluster to use."""
    from fdn.settings.config_file import DEFAULT_FILES, read_toml

    project = DEFAULT_FILES[0]
    return project.exists() and not read_toml(project)[0].keys().isdisjoint(("cluster", "join", "discovery"))


def default_target() -> str:
    """Return the address to use when none is configured: the first default port on loopback that is open.

    Several ports are probed, so that commands still work after the first local node has stopped.
    """
    import socket  # imported late, to keep `fdn --help` fast

    for port in _PORTS:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=0.1):
            return f"tcp://127.0.0.1:{port}"
    return DEFAULT_TARGET


def operator_name() -> str:
    """Return the name of the user who runs the command, for the journal."""
    import getpass  # few commands need it

    try:
        return getpass.getuser()
    except KeyError, OSError:  # a container's user may have no name
        return ""


def stacked(command: _Command, *options: Callable[[Any], Any]) -> _Command:
    """Apply decorators as if they stood above the command in this order."""
    for option in reversed(options):
        command = option(command)
    return command


def output_options(command: _Command) -> _Command:
    """Add `--json`, `--output` and `--no-color`; for every command."""
    return stacked(
        command,
        click.option(
            "-o",
            "--output",
            type=click.Choice([output.value for output in Output]),
            help="Output format.",
            is_eager=True,
            expose_value=False,
            callback=_store(lambda invocation, value: setattr(invocation, "output", Output(value))),
        ),
        click.option(
            "--json",
            is_flag=True,
            help="The result as JSON, the same as --output json.",
            is_eager=True,
            expose_value=False,
            callback=_store(lambda invocation, value: setattr(invocation, "output", Output.JSON)),
        ),
        click.option(
            "--no-color",
            is_flag=True,
            help="Disable colour, as NO_COLOR=1 does.",
            is_eager=True,
            expose_value=False,
            callback=_store(lambda invocation, value: setattr(invocation, "color", False)),
        ),
    )


def split_addresses(typed: tuple[str, ...]) -> tuple[str, ...]:
    """Split each `--join` at its commas, like `FDN_JOIN`. A value without an address is kept, and refused later."""
    return tuple(address for text in typed for address in text.replace(",", " ").split() or [text])


def target_options(command: _Command, *, is_hidden: bool = False) -> _Command:
    """Add `--join`, `--context` and `--timeout`; for every command that talks to a running node."""
    return stacked(
        command,
        click.option(
            "-j",
            "--join",
            multiple=True,
            metavar="HOST:PORT",
            help="A node to talk to; may be repeated.",
            hidden=is_hidden,
            expose_value=False,
            callback=_store(lambda invocation, value: setattr(invocation, "join", split_addresses(value))),
        ),
        click.option(
            "--context",
            metavar="NAME",
            help="The context that says which cluster to talk to.",
            hidden=is_hidden,
            expose_value=False,
            callback=_store(lambda invocation, value: setattr(invocation, "context", value)),
        ),
        click.option(
            "--timeout",
            type=duration,
            help="How long to wait for the cluster (default 5s).",
            hidden=is_hidden,
            expose_value=False,
            callback=_store(_set_timeout),
        ),
    )


def cluster_options(command: _Command) -> _Command:
    """Add the output and target options, for every command that queries a cluster and prints the result."""
    return stacked(command, output_options, target_options)


def _set_timeout(invocation: Invocation, value: float) -> None:
    if value <= 0:
        raise ConfigError(f"--timeout = {value:g}: expected more than 0", hint='such as "250ms" or "5s"', key="timeout")
    invocation.timeout_s = value


def _store(apply: Callable[[Invocation, Any], None]) -> Callable[[click.Context, click.Parameter, Any], None]:
    """Return an option callback that stores a given value in the `Invocation`.

    An absent option changes nothing, so a value from before the command's name is kept.
    """

    def callback(ctx: click.Context, param: click.Parameter, value: Any) -> None:
        if value is not None and value is not False and value != ():
            apply(ctx.ensure_object(Invocation), value)

    return callback
