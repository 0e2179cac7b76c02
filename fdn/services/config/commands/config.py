"""The command group `fdn config`, with its subcommands for this machine's settings.

The subcommands for a cluster's live configuration are in `fdn.services.config.commands.read_commands` and
`fdn.services.config.commands.write_commands`.
"""

import contextlib
import difflib
from pathlib import Path
from typing import Any, Final

import click

from fdn.cli.completers import complete_settings
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, output_options, target_options
from fdn.cli.output import Column, note, printable
from fdn.errors import ConfigError, DeadlineExceeded, NotFound, Unreachable
from fdn.parts import PARTS, resolve
from fdn.services.config.commands import read_commands, write_commands
from fdn.settings import Settings, setting_fields, value_of
from fdn.settings.config_file import LoadedSettings, field_of, live_sections, variable_of

__all__ = ("command",)

_KINDS: Final[dict[Any, str]] = {
    float: "number",
    int: "whole number",
    str: "string",
    bool: "true or false",
    tuple[str, ...]: "list of strings",
}
_config_option = click.option(
    "--config", type=click.Path(path_type=Path), help="The only file of settings to read, as for `fdn node run`."
)


@examples("fdn config show --changed", "fdn config explain calls.timeout_s", "fdn config validate fdn.toml")
@click.group("config")
def command() -> None:
    """Show, explain and change the settings and the live configuration.

    `show` and `validate` read the settings of this machine, strongest first:
    flag, FDN_* variable, context, ./fdn.toml, /etc/fdn/fdn.toml, the defaults of
    `environment`, default. The other commands ask a running cluster.
    """


for _live in (*read_commands.COMMANDS, *write_commands.COMMANDS):
    command.add_command(_live)


@examples("fdn config show", "fdn config show --changed -o wide", "fdn config show --config shop.toml --json")
@command.command("show")
@output_options
@_config_option
@click.option("--changed", is_flag=True, help="Show only settings that differ from their defaults.")
@click.pass_obj
def show(invocation: Invocation, /, config: Path | None, changed: bool) -> None:
    """List every setting that a node started here would have."""
    loaded = invocation.load(config=config)
    rows = [_row(key, loaded) for key in {**dict(setting_fields()), **loaded.origins}]
    _note_ignored(loaded)
    invocation.emit(
        [row for row in rows if not changed or row["origin"] != "default"],
        Column("key"),
        Column("value", show=_format_setting),
        Column("origin"),
        Column("default", wide=True, show=_format_setting),
        Column("variable", wide=True),
    )


@examples(
    "fdn config explain calls.timeout_s",
    "fdn config explain bind --json",
    "fdn config explain shop.timeout_s --node n2",
)
@command.command("explain")
@output_options
@_config_option
@target_options
@read_commands.node_option
@click.argument("key", shell_complete=complete_settings)
@click.pass_obj
def explain(invocation: Invocation, /, key: str, config: Path | None, node: str) -> None:
    """Show the value of KEY, its source and its allowed values.

    A setting, such as calls.timeout_s, is read here. A path of the live configuration, such as shop.timeout_s or
    fdn.calls.timeout_s, is read from a running node, with its release, author, reason and lower layers.
    """
    field = field_of(key)
    # Ask a running node: either one is named, or the key is no setting and may be a path of the live configuration.
    if node or (field is None and "." in key):
        try:
            read_commands.explain(invocation, key if field is None else f"fdn.{key}", node)
        except (NotFound, Unreachable, DeadlineExceeded) as error:
            names = [name for name, _ in setting_fields()]
            is_setting = any(name.startswith(f"{key.partition('.')[0]}.") for name in names)
            is_typo = is_setting or difflib.get_close_matches(key, names, n=1, cutoff=0.9)
            # Keep the cluster's error if a live path was clearly meant. A likely typo of a setting falls through to the
            # hint below.
            if node or key.startswith("fdn.") or (not is_typo and (invocation.join or isinstance(error, NotFound))):
                raise
            if not is_typo:
                hint = f"a path of the live configuration needs a running node: {error}"
                raise NotFound(f'there is no setting "{key}"', hint=hint, key=key) from None
        else:
            return
    if field is None:
        fields = dict(setting_fields())
        near = difflib.get_close_matches(key, fields, n=1, cutoff=0.6) or [
            known for known in fields if known.rpartition(".")[2] == key
        ]
        hint = f'did you mean "{near[0]}"?' if near else "`fdn config show` lists them"
        raise NotFound(f'there is no setting "{key}"', hint=hint, key=key)
    row = _row(key, invocation.load(config=config)) | {"type": _KINDS[field.type]}
    if "low" in field.metadata:
        row |= {"lowest": field.metadata["low"], "highest": field.metadata["high"]}
    if "choices" in field.metadata:
        row["choices"] = list(field.metadata["choices"])
    invocation.emit(
        row, *(Column(name, name, show=_format_setting if name in ("value", "default") else None) for name in row)
    )


@examples("fdn config validate", "fdn config validate /etc/fdn/fdn.toml")
@command.command("validate")
@output_options
@click.argument("file", type=click.Path(path_type=Path), required=False)
@click.pass_obj
def validate(invocation: Invocation, /, file: Path | None) -> None:
    """Validate FILE, or the whole local configuration. The first error is shown with its line, and exit status 2."""
    loaded = invocation.load(config=file)
    _note_ignored(loaded)
    for part in PARTS:
        if part.validate and part.name in loaded.settings.parts:
            # `part.validate` names a function, which `resolve` imports
            resolve(part.validate)(loaded.settings)
    values_file = loaded.settings.section("config").values_file
    files = [*loaded.files, *([Path(values_file)] if values_file else [])]
    with contextlib.suppress(ConfigError):  # the values file may exist only where the node runs
        for source in live_sections(files, invocation.env).values():
            note(printable(f"note: {source} is not checked; `fdn config drift` checks it against the nodes' classes"))
    changed = [key for key in {**dict(setting_fields()), **loaded.origins} if key in loaded.origins]
    row = {"valid": True, "files": [str(path) for path in loaded.files], "set": changed}
    invocation.emit(row, *(Column(key, key) for key in row))


def _row(key: str, loaded: LoadedSettings) -> dict[str, Any]:
    return {
        "key": key,
        "value": value_of(loaded.settings, key),
        "origin": loaded.origins.get(key, "default"),
        "default": value_of(Settings(), key),
        "variable": variable_of(key),
    }


def _format_setting(value: Any) -> str:
    match value:
        case "" | [] | ():
            return "-"
        case bool():
            return str(value).lower()
        case list() | tuple():
            return ", ".join(map(str, value))
        case float():
            return f"{value:g}"
    return str(value)


def _note_ignored(loaded: LoadedSettings) -> None:
    for name in loaded.ignored:
        note(f"note: {name} is not a setting; ignored")
