"""The one loader of settings for a node that runs as a process: `fdn run`, `fdn node run` and `App.run`.

It reads arguments, variables and files, and a context only if an argument names one. It refuses a source that the node
would ignore, or that would part the node from its data or its cluster.
"""

import dataclasses
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from fdn.errors import ConfigError
from fdn.hosting.data_folders import is_stopped, node_folders
from fdn.runtime.membership.identity import stored_name
from fdn.settings import Settings, value_of
from fdn.settings.config_file import LoadedSettings, checked_value, field_of, key_of, load
from fdn.settings.fields import TEMPORARY
from fdn.values.addresses import parse_join
from fdn.values.text import unquote

__all__ = ("check_late_variables", "load_node_settings", "load_with_arguments")

_ARGUMENT: Final = "flag"  # the origin of a flag's or an argument's value


def load_node_settings(
    flags: Mapping[str, object], env: Mapping[str, str], context: Path | None = None, config: Path | None = None
) -> LoadedSettings:
    """Load and check the settings of a node.

    Args:
        flags: Values by full key. None counts as not given.
        env: The environment variables.
        context: The file of the context that `--context` names.
        config: The only settings file to read, in place of the usual ones.

    Raises:
        ConfigError: A setting is invalid, would be ignored, or hides the node's data or cluster.
    """
    loaded = load(flags, env, context, None if config is None else [config])
    settings = loaded.settings
    for variable, meant in loaded.misspelt.items():
        raise ConfigError(f"{variable} is not a setting", hint=f"did you mean {meant}? Correct the name, or unset it")
    named = unquote(env.get("FDN_CONTEXT", ""))
    if named and context is None and loaded.origins["join"] not in (_ARGUMENT, "FDN_JOIN"):
        raise ConfigError(
            f"FDN_CONTEXT={named} selects a cluster for commands, and a node does not follow it",
            hint=f"to join that cluster, pass --context {named} to `fdn run`; otherwise unset the variable",
        )
    if loaded.environment == "prod" and not (settings.data_dir or settings.stateless):
        raise ConfigError(
            'environment = "prod": this node has no data_dir',
            hint="set data_dir to a folder on a lasting disk, or set stateless = true on a worker",
            key="data_dir",
        )
    _check_relative_data_dir(loaded, context)
    _check_overrides(loaded)
    return loaded


def load_with_arguments(arguments: Mapping[str, Any]) -> LoadedSettings:
    """Load a node's settings below the keyword arguments of `App.run`, which all name settings."""
    flags = {key: value for key, value in arguments.items() if field_of(key)}
    if isinstance(flags.get("tags"), Mapping):
        flags["tags"] = Settings(tags=flags["tags"]).tags
    try:
        loaded = load_node_settings(flags, os.environ)
    except ConfigError as error:
        error.message = error.message.removeprefix(f"{_ARGUMENT}: ")  # the program has passed no flag
        raise
    sections = {key: _overlay(getattr(loaded.settings, key), arguments[key]) for key in arguments.keys() - flags}
    return dataclasses.replace(loaded, settings=dataclasses.replace(loaded.settings, **sections))


def _check_overrides(loaded: LoadedSettings) -> None:
    """Refuse a file that replaces another file's addresses, and a `data_dir` that hides the node's former one.

    A flag may override anything.
    """
    settings, origins = loaded.settings, loaded.origins
    for key in ("bind", "join"):
        if key in loaded.overridden and (file := _file_of(origins[key], loaded)):
            raise ConfigError(
                f"{os.path.abspath(origins[key])} overrides the {key} of {loaded.overridden[key][0]}",
                hint=f"remove {key} from {file}, or name the one file to read with --config",
                key=key,
            )
    if "data_dir" not in loaded.overridden or origins["data_dir"] == _ARGUMENT:
        return
    if settings.stateless or settings.data_dir == TEMPORARY or node_folders(settings.data_dir):
        return
    where, hidden = loaded.overridden["data_dir"]
    for folder in filter(is_stopped, node_folders(str(hidden))):
        owner = stored_name(str(folder))
        if settings.name in ("", owner, owner.rpartition("-")[0]):  # a node of another name has its own folder
            raise ConfigError(
                f'{origins["data_dir"]}: data_dir = "{settings.data_dir}" hides {hidden} of {where}, '
                f"which belongs to the node {owner}",
                hint=f"remove one of the two settings, or move the data; to start afresh, move {hidden} aside",
                key="data_dir",
            )


def check_late_variables(loaded: LoadedSettings, before: Mapping[str, str]) -> None:
    """Refuse the variables that have changed since `before`, if they would have changed the node's settings."""
    changed = {name: value for name, value in os.environ.items() if value != before.get(name, "")}
    late = [name for name, value in changed.items() if unquote(value) and _would_change(loaded, name, value)]
    if late:
        raise ConfigError(
            f"the app's import has set {', '.join(sorted(late))} after fdn read its settings",
            hint="use fdn.toml, or set the variables first, as `dotenv run fdn run ...` does",
        )


def _would_change(loaded: LoadedSettings, variable: str, text: str) -> bool:
    key = key_of(variable)
    if key == "environment":
        return unquote(text).lower() != loaded.environment
    if field_of(key) is None or loaded.origins.get(key) == _ARGUMENT:
        return False
    value: Any = checked_value(key, text, variable)
    return bool((tuple(map(parse_join, value)) if key == "join" else value) != value_of(loaded.settings, key))


def _check_relative_data_dir(loaded: LoadedSettings, context: Path | None) -> None:
    """Refuse a relative `data_dir` in a file outside the working directory, because it has two readings."""
    data_dir, origin = loaded.settings.data_dir, loaded.origins["data_dir"]
    file = context if origin.startswith("context ") else _file_of(origin, loaded)
    if file is None or data_dir in ("", TEMPORARY) or os.path.isabs(data_dir):
        return
    here, beside = os.path.realpath(data_dir), os.path.realpath(file.parent / data_dir)
    if here != beside:
        raise ConfigError(
            f'{origin}: data_dir = "{data_dir}" is relative, and the file is not in the working directory',
            hint=f"write the absolute path: {here} or {beside}",
            key="data_dir",
        )


def _file_of(origin: str, loaded: LoadedSettings) -> Path | None:
    """Return the settings file that an origin names, with or without a line."""
    return next((file for file in loaded.files if str(file) in (origin, origin.rpartition(":")[0])), None)


def _overlay(lower: Any, upper: Any) -> Any:
    """Return a section, or a map of sections, with the values of `upper` over those of `lower`."""
    if isinstance(lower, Mapping) and isinstance(upper, Mapping):
        return {**lower, **{name: _overlay(lower.get(name), value) for name, value in upper.items()}}
    if not dataclasses.is_dataclass(lower):
        return upper
    values = {it.name: getattr(lower, it.name) for it in dataclasses.fields(lower)}
    if isinstance(upper, Mapping):  # `Settings` takes a part's section as a map too
        return values | dict(upper)
    if upper.__class__ is not lower.__class__:
        return upper  # `Settings` refuses it
    given = {it.name: value for it in dataclasses.fields(upper) if (value := getattr(upper, it.name)) != it.default}
    return upper.__class__(**values | given)
