"""Loads a validated `Settings` from flags, environment, context and files, and records the origin of each value.

The precedence, highest first: flag, `FDN_*` variable, context, `./fdn.toml`, `/etc/fdn/fdn.toml`, the defaults of
`environment` (`fdn.settings.environments`), built-in default. An overridden value is still validated. A mistake in a
file is thus found when it is made, and not when the flag is removed.

Variables separate nested keys with two underscores: `FDN_DATA__CREDIT_BYTES=8MiB` is `data.credit_bytes`, and
`FDN_SERVICES__MATH__RETRIES=2` is `services.math.retries`. A list is JSON, or comma-separated entries. A whole section
is a JSON object, which can hold names that no variable can spell: `FDN_SERVICES='{"*": {"retries": 2}}'`. An empty
variable counts as not set.

An unknown `FDN_` variable without nesting is ignored, and reported in `LoadedSettings.ignored`. The reason is that
Kubernetes sets `FDN_PORT` and similar variables for a service named "fdn". If its name is close to a setting's, it is
in `LoadedSettings.misspelt` too, and a node refuses it. An unknown nested variable can only be meant for fdn, and is an
error.
"""

import contextlib
import dataclasses
import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from fdn.errors import ConfigError
from fdn.parts import resolve
from fdn.settings import TABLES, Settings, check_value, setting_fields
from fdn.settings.environments import ENVIRONMENTS
from fdn.settings.fields import is_path, read_field
from fdn.settings.node import kernel_fields, part_fields, part_sections
from fdn.values.text import TRUTH_WORDS, split_list, unprintable, unquote
from fdn.values.toml_file import read_toml

__all__ = (
    "CONTEXT_KEYS",
    "DEFAULT_FILES",
    "OTHER_VARIABLES",
    "LoadedSettings",
    "checked_value",
    "field_of",
    "key_of",
    "live_sections",
    "live_values",
    "load",
    "read_toml",
    "variable_of",
)

DEFAULT_FILES: Final = (Path("fdn.toml"), Path("/etc/fdn/fdn.toml"))
# Keys of a context file that are not settings. They identify the process that created the file.
CONTEXT_KEYS: Final = frozenset({"pid"})
# Variables that the command line reads itself.
OTHER_VARIABLES: Final = frozenset(
    {"FDN_CONTEXT", "FDN_ITEM", "FDN_ITEM_ATTEMPT", "FDN_ITEM_FILE", "FDN_LOCK_KIND", "FDN_LOCK_NAME", "FDN_LOCK_TOKEN"}
    | {"FDN_BACKUP_PASSPHRASE", "FDN_DEFAULT_FOLDER", "FDN_REJOIN", "FDN_SUPERVISED", "FDN_WATCHDOG"}
)

_ALIASES: Final = {"FDN_NODE_NAME": "name", "FDN_LOG_LEVEL": "log.level", "FDN_LOG_FORMAT": "log.format"}
# The ends of the variables that Kubernetes sets for each service of a namespace, such as "fdn" or "fdn-dashboard".
_SERVICE_LINK: Final = re.compile(r"_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_\w+)?)$")
_KERNEL_FIELDS: Final = dict(kernel_fields())
_PART_SECTIONS: Final = frozenset(part_sections())  # each is imported only if a source names it
_ENVIRONMENT: Final = "environment"
_SECTIONS: Final = frozenset(key.partition(".")[0] for key in _KERNEL_FIELDS if "." in key) | _PART_SECTIONS
# In these sections, a table without options declares something too. An empty `[services.NAME]` would hide `"*"`.
_DECLARING_SECTIONS: Final = ("federation", "streams")
# The options of each section that has named tables, such as `[services.NAME]`.
_OPTIONS: Final = {
    section: {field.name: field for field in dataclasses.fields(table)} for section, table in TABLES.items()
}
# The two kinds of TOML line that name a key: [table], and key = value with a bare, quoted or dotted key.
_TABLE: Final = re.compile(r"\s*\[\s*([^\[\]]+?)\s*\]\s*(?:#.*)?$")
_KEY: Final = re.compile(
    r"""\s*((?:[A-Za-z0-9_-]+|"[^"]*"|'[^']*')(?:\s*\.\s*(?:[A-Za-z0-9_-]+|"[^"]*"|'[^']*'))*)\s*="""
)
# For lists whose entries may contain commas: patterns that match only the separators between entries.
_NAMED_ENTRY_SEPARATOR: Final = re.compile(r"""\n|,(?=\s*(?:["']|[\w.-]+\s*:|$))""")
_SEPARATORS: Final = {
    "alerts.rules": _NAMED_ENTRY_SEPARATOR,
    "alerts.patterns": _NAMED_ENTRY_SEPARATOR,
    "discovery.sources": re.compile(r"""\n|,(?=\s*(?:["'\[]|[\w.-]+:|$))"""),
}


@dataclass(frozen=True, slots=True)
class LoadedSettings:
    """The loaded settings, and where each value came from.

    Attributes:
        settings: The settings in force.
        origins: The winning source of each given key: "flag", "FDN_BIND", "context up", "fdn.toml:7" or
            "environment dev". The look-up of any other key gives "default".
        ignored: The `FDN_` variables that name no setting, each with the closest valid name, if there is one.
        files: The files that were read, highest precedence first.
        overridden: By key, the source and the value that the winning source has replaced with a different value.
        misspelt: Those variables of `ignored` that are close to a setting's variable, each with that variable.
        environment: The value of `environment`, or empty.
    """

    settings: Settings
    origins: Mapping[str, str]
    ignored: Sequence[str] = ()
    files: Sequence[Path] = ()
    overridden: Mapping[str, tuple[str, object]] = dataclasses.field(default_factory=dict)
    misspelt: Mapping[str, str] = dataclasses.field(default_factory=dict)
    environment: str = ""


class _Origins(dict[str, str]):
    def __missing__(self, key: str) -> str:
        return "default"


class _RawSetting(NamedTuple):
    """One value as its source wrote it, before conversion and validation.

    Attributes:
        key: The full key, which may be unknown.
        raw: The value.
        where: The source, with the line number for a file.
        typed: Whether the source has its own types, as TOML does, so that a string in it is meant as a string.
    """

    key: str
    raw: object
    where: str
    typed: bool = False


def load(
    flags: Mapping[str, object] | None = None,
    env: Mapping[str, str] | None = None,
    context: Path | None = None,
    files: Iterable[Path] | None = None,
) -> LoadedSettings:
    """Merge all sources into the settings in force.

    Args:
        flags: Values by full key, typed or as text. None counts as not given.
        env: Usually `os.environ`. None reads no variables.
        context: A context file, or None.
        files: Configuration files, highest precedence first, which must exist. None uses the existing files of
            `DEFAULT_FILES`.

    Raises:
        ConfigError: A key is unknown, or a value is invalid. The message begins with the source and its line. Sources
            are checked from the lowest precedence upwards, and only the first mistake is reported.
    """
    paths = [path for path in DEFAULT_FILES if path.exists()] if files is None else list(files)
    unknown: dict[str, str] = {}
    sources: list[Iterable[_RawSetting]] = [_from_file(path, str(path)) for path in reversed(paths)]
    if context is not None:
        sources.append(_from_file(context, f"context {context.stem}", CONTEXT_KEYS))
    sources.append(_from_env(env or {}, unknown))
    sources.append(_RawSetting(key, raw, "flag") for key, raw in (flags or {}).items() if raw is not None)
    values: dict[str, object] = {}
    origins = _Origins()
    overridden: dict[str, tuple[str, object]] = {}
    environment = ""
    empty_tables: list[str] = []
    for source in sources:
        for found in source:
            if found.key == _ENVIRONMENT:
                environment = _environment(found)
                continue
            if _is_empty_table(found.key, found.raw):
                empty_tables.append(found.key)
                continue
            value = _read_value(found)
            if values.get(found.key, value) != value:
                overridden[found.key] = origins[found.key], values[found.key]
            values[found.key] = value
            origins[found.key] = found.where
    for key, value in ENVIRONMENTS.get(environment, {}).items():
        if origins[key] == "default":
            values[key], origins[key] = value, f"environment {environment}"
    return LoadedSettings(
        settings=_assemble(values, origins, empty_tables),
        origins=origins,
        ignored=tuple(f"{name} (did you mean {near}?)" if near else name for name, near in unknown.items()),
        files=tuple(paths),
        overridden=overridden,
        misspelt={name: near for name, near in unknown.items() if near},
        environment=environment,
    )


def checked_value(key: str, raw: object, where: str) -> object:
    """Convert and validate the value of one setting, given as typed data or as text.

    Raises:
        ConfigError: The key is unknown, or the value is invalid.
    """
    return _read_value(_RawSetting(key, raw, where))


def live_values(
    tables: Collection[str], files: Sequence[Path], env: Mapping[str, str]
) -> Iterator[tuple[str, str, object, str]]:
    """Yield the local values of the live configuration, lowest precedence first.

    Each item is (layer, path, value, source). The values come from `[config.SECTION]` and `FDN_CONFIG__SECTION__*`.

    Args:
        tables: The name of an `fdn.Config` section, and the paths of its nested classes.
        files: Configuration files, highest precedence first.
        env: The environment variables.
    """

    def leaves(prefix: str, tree: object) -> Iterator[tuple[str, object]]:
        for name, value in tree.items() if isinstance(tree, Mapping) else ():
            path = prefix + name if prefix else name.lower()
            if path in tables and isinstance(value, Mapping):
                yield from leaves(f"{path}.", value)
            elif prefix:
                yield prefix + name, value

    for file in reversed(files):
        tree, text = read_toml(file)
        lines = {key.lower(): line for key, line in _lines_of_keys(text).items()}
        for path, value in leaves("", tree.get("config")):
            yield "file", path, value, f"{file}:{lines.get(f'config.{path.lower()}', '')}".rstrip(":")
    for variable, written in sorted(env.items()):
        path = variable.removeprefix("FDN_CONFIG__").lower().replace("__", ".")
        if variable.startswith("FDN_CONFIG__") and path.partition(".")[0] in tables and unquote(written):
            if path in tables and unquote(written).startswith("{"):
                for inner, value in leaves(f"{path}.", _json_object(variable, unquote(written))):
                    yield "environment", inner, value, variable
            else:
                yield "environment", path, unquote(written), variable


def live_sections(files: Sequence[Path], env: Mapping[str, str]) -> dict[str, str]:
    """Return the name of each section that `[config.SECTION]` or `FDN_CONFIG__SECTION__*` sets, with its source."""
    found = {}
    for file in reversed(files):
        tree, text = read_toml(file)
        lines = _lines_of_keys(text)
        for name, value in tree["config"].items() if isinstance(tree.get("config"), Mapping) else ():
            if isinstance(value, Mapping):
                found[name.lower()] = f"[config.{name}] in {file}:{lines.get(f'config.{name}', '')}".rstrip(":")
    for variable, written in env.items():
        section, _, field = variable.removeprefix("FDN_CONFIG__").lower().partition("__")
        if variable.startswith("FDN_CONFIG__") and unquote(written) and (field or unquote(written).startswith("{")):
            found[section] = variable
    return found


def _from_file(path: Path, source: str, skipped_keys: frozenset[str] = frozenset()) -> Iterator[_RawSetting]:
    """Yield the settings of a TOML file. The keys in `skipped_keys` are skipped, and any other unknown key raises."""
    tree, text = read_toml(path)
    lines = _lines_of_keys(text)
    for key, raw in _leaves(tree):
        line = lines.get(key) or lines.get(key.partition(".")[0])
        where = f"{source}:{line}" if line else source
        # `live_values` reads `config.SECTION`
        if key in skipped_keys or (key.startswith("config.") and isinstance(raw, Mapping)):
            continue
        if field_of(key) is None and key != _ENVIRONMENT and not _is_empty_table(key, raw):
            raise _unknown_key_error(key, raw, where, path=str(path), line=line or 0)
        yield _RawSetting(key, raw, where, typed=True)


def _from_env(env: Mapping[str, str], unknown: dict[str, str]) -> Iterator[_RawSetting]:
    """Yield the settings in `FDN_*` variables. `unknown` gets each other one without nesting, and its closest name."""
    for variable, written in sorted(env.items()):
        # Docker and systemd pass an env file's trailing comments on
        raw = unquote(re.sub(r"""\s#\s[^"']*$""", "", written))
        if raw and is_path(variable.lower()):
            raw = written  # `user_path` prefers a path that exists exactly as written
        if not variable.startswith("FDN_") or variable in OTHER_VARIABLES or not raw:
            continue
        key = key_of(variable)
        if field_of(key) is not None or key == _ENVIRONMENT:
            yield _RawSetting(key, raw, variable)
        elif key.startswith("config.") and (key.count(".") > 1 or raw.startswith("{")):
            continue  # `live_values` reads it
        elif raw.startswith("{") and (key in _SECTIONS or key.partition(".")[0] in TABLES):
            section, _, name = key.partition(".")
            tree = _json_object(variable, raw)
            for inner, value in _leaves({section: {name: tree} if name else tree}):
                yield _RawSetting(inner, value, variable)
        elif "." in key:
            raise _unknown_key_error(key, raw, variable, spell=variable_of)
        else:
            unknown[variable] = "" if _SERVICE_LINK.search(variable) else _closest_variable(variable)


def _closest_variable(variable: str) -> str:
    import difflib  # imported late, because only a mistake needs it

    names = [*map(variable_of, (_ENVIRONMENT, *dict(setting_fields()))), "FDN_NAME"]
    return "".join(difflib.get_close_matches(variable, names, n=1, cutoff=0.8))


def _json_object(variable: str, text: str) -> dict[str, Any]:
    try:
        return dict(json.loads(text))
    except (ValueError, RecursionError) as error:
        hint = """write a section as '{"name": "value"}'"""
        raise ConfigError(f"{variable} is not JSON: {error}", hint=hint) from None


def _leaves(tree: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    """Yield full keys with their values. An unknown table is yielded whole, so that the error names the table."""
    for name, value in tree.items():
        if name in TABLES and isinstance(value, Mapping):
            yield from _table_options(name, value)
        elif name in _SECTIONS and isinstance(value, Mapping):
            for inner, leaf in value.items():
                yield f"{name}.{inner}", leaf
        else:
            yield name, value


def _table_options(prefix: str, tree: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    """Yield the options of named tables. `[services.billing.invoices]` equals `[services."billing.invoices"]`."""
    for name, value in tree.items():
        if isinstance(value, Mapping) and not _is_empty_table(f"{prefix}.{name}", value):
            yield from _table_options(f"{prefix}.{name}", value)
        else:
            yield f"{prefix}.{name}", value


def _is_empty_table(key: str, raw: object) -> bool:
    """Return whether a key names a link or a stream, and states none of its options."""
    return raw == {} and key.rpartition(".")[0] in _DECLARING_SECTIONS


def field_of(key: str) -> "dataclasses.Field[Any] | None":
    """Return the dataclass field of a full key, including `services.NAME.OPTION`; None for an unknown key."""
    section, _, rest = key.partition(".")
    name, _, option = rest.rpartition(".")
    if section in TABLES and name:
        return _OPTIONS[section].get(option)
    fields = dict(part_fields(section)) if rest and section in _PART_SECTIONS else _KERNEL_FIELDS
    return fields.get(key)


def _unknown_key_error(key: str, raw: object, where: str, spell: Any = str, **facts: object) -> ConfigError:
    """Return the error for an unknown key. Its hint suggests a valid key, formatted by `spell`."""
    import difflib  # imported late, because only an error needs it

    if key in _SECTIONS:
        return ConfigError(
            f"{where}: {key} = {_format_value(raw)}: {key} is a section",
            hint=f"write its settings under [{key}]",
            key=key,
            **facts,
        )
    if (table := key.partition(".")[0]) in TABLES:
        option, options = key.rpartition(".")[2], _OPTIONS[table]
        near = difflib.get_close_matches(option, options, n=1, cutoff=0.6)
        hint = f"did you mean {near[0]}?" if near else f"[{table}.NAME] takes {', '.join(options)}"
        if option in options:
            hint = f"write it under [{table}.NAME]"
            if table == "services":
                hint += ', or under [services."*"] for all that are not named'
        return ConfigError(f"{where}: unknown key {key}", hint=hint, key=key, **facts)
    section = key.partition(".")[0] if "." in key else ""
    keys = [*dict(setting_fields())]
    candidates = keys if section else [*keys, *_SECTIONS]
    near = difflib.get_close_matches(key, candidates, n=1, cutoff=0.6)
    if not near or near[0] in _SECTIONS:
        # Prefer a setting with this exact name in another section, or outside all sections.
        name = key.rpartition(".")[2]
        near = [candidate for candidate in keys if candidate.rpartition(".")[2] == name] or near
    siblings = [name for name in candidates if name.rpartition(".")[0] == section]
    hint = f"did you mean {spell(near[0])}?" if near else f"known here: {', '.join(map(spell, sorted(siblings)))}"
    return ConfigError(f"{where}: unknown key {key}", hint=hint, key=key, **facts)


def key_of(variable: str) -> str:
    """Return the full key that an environment variable would set, or "" if its name does not begin with `FDN_`."""
    if not variable.startswith("FDN_"):
        return ""
    return _ALIASES.get(variable) or variable.removeprefix("FDN_").lower().replace("__", ".")


def variable_of(key: str) -> str:
    """Return the name of the environment variable that sets `key`."""
    for variable, aliased in _ALIASES.items():
        if aliased == key:
            return variable
    return "FDN_" + key.replace(".", "__").upper()


def _read_value(found: _RawSetting) -> object:
    """Convert a value to its field's type, and validate it.

    Raises:
        ConfigError: The key or the value is invalid. The message names the source, line, key, value and expectation.
    """
    field = field_of(found.key)
    if field is None:
        raise _unknown_key_error(found.key, found.raw, found.where)
    try:
        value = read_field(field, _converted(found, field.type))
        check_value(found.key, field, value)
    except ValueError as error:
        hidden = unprintable(_format_value(found.raw))
        raise ConfigError(
            f"{found.where}: {found.key} = {_format_value(found.raw)}: {error}",
            hint=hidden and f"the value has {hidden}",
            key=found.key,
            where=found.where,
        ) from None
    return value


def _environment(found: _RawSetting) -> str:
    name = unquote(str(found.raw)).lower()
    if name not in ENVIRONMENTS:
        known = " or ".join(f'"{name}"' for name in ENVIRONMENTS)
        raise ConfigError(
            f"{found.where}: {found.key} = {_format_value(found.raw)}: expected {known}",
            key=found.key,
            where=found.where,
        )
    return name


def _converted(found: _RawSetting, kind: object) -> object:
    """Convert a raw value to the list, float, integer or boolean that `kind` demands, where that is possible."""
    raw = found.raw
    if kind == tuple[str, ...]:
        if isinstance(raw, str) and not found.typed:
            return tuple(_entries(found.key, raw))
        return tuple(raw) if isinstance(raw, list | tuple) else raw
    if kind is float and isinstance(raw, int) and not isinstance(raw, bool):
        return float(raw)
    if not isinstance(raw, str):
        return raw
    if kind is int and found.typed and raw.isdigit() and "bytes" not in found.key:
        raise ValueError("expected a whole number, without quotes")
    if kind is int and not found.typed and re.fullmatch(r"[+-]?[0-9]{1,18}", raw.strip()):
        return int(raw)
    if kind is bool and not found.typed:
        return TRUTH_WORDS.get(raw.strip().lower(), raw)
    return raw


def _entries(key: str, text: str) -> list[Any]:
    """Split the text of a flag or variable into the entries of a list."""
    if listed := re.fullmatch(r"""\[\s*(["'].*)?\]""", text, re.DOTALL):  # as in JSON or TOML
        with contextlib.suppress(ValueError, RecursionError):
            return [entry for entry in json.loads(text) if entry != ""]
        return split_list(listed[1] or "")
    if key not in _SEPARATORS or text.startswith(("'", '"')):
        return split_list(text)
    pieces = filter(None, map(unquote, _SEPARATORS[key].split(text)))
    # A discovery source contains commas only in its options, after the `?`.
    return [
        entry
        for it in pieces
        for entry in ([it] if _SEPARATORS[key] is _NAMED_ENTRY_SEPARATOR or "?" in it else split_list(it))
    ]


def _assemble(values: Mapping[str, object], origins: Mapping[str, str], empty_tables: Iterable[str]) -> Settings:
    """Build `Settings`, with its sections and named tables, from validated values by full key."""
    arguments: dict[str, Any] = {}
    nested: dict[str, dict[str, object]] = {}
    tables: dict[str, dict[str, dict[str, Any]]] = {section: {} for section in TABLES}
    for key in empty_tables:
        section, _, name = key.partition(".")
        tables[section][name] = {}
    for key, value in values.items():
        section, dot, name = key.partition(".")
        if section in TABLES:
            named, _, option = name.rpartition(".")
            tables[section].setdefault(named, {})[option] = value
        elif dot:
            nested.setdefault(section, {})[name] = value
        else:
            arguments[key] = value
    try:
        for field in dataclasses.fields(Settings):
            if field.name in nested:
                arguments[field.name] = field.type(**nested[field.name])  # type: ignore[operator]  # a section's class
        for section, given in tables.items():
            arguments[section] = {named: TABLES[section](**options) for named, options in given.items()}
        added = {name: resolve(kind)(**nested[name]) for name, kind in part_sections().items() if name in nested}
        return Settings(**arguments, parts=added)
    except ConfigError as error:
        # Each value is valid by itself, so this error is a contradiction between values.
        origin = origins.get(error.facts.get("key", ""), "default")
        if origin == "default":
            raise
        raise ConfigError(f"{origin}: {error.message}", hint=error.hint, **error.facts) from None


def _format_value(raw: object) -> str:
    """Format a value as TOML writes it, truncated to a readable length."""
    if isinstance(raw, bool):
        text = str(raw).lower()
    elif isinstance(raw, str):
        text = f'"{raw}"'
    elif isinstance(raw, Mapping):
        text = "{...}"
    elif isinstance(raw, list | tuple):
        text = f"[{', '.join(_format_value(item) for item in raw)}]"
    else:
        text = str(raw)
    return text if len(text) <= 200 else text[:200] + "..."


def _lines_of_keys(text: str) -> dict[str, int]:
    """Return the line number, from 1, of each key and table in a TOML document, for error messages.

    tomllib keeps no positions, so this is an approximate scan: text inside a multi-line string may be taken for a key.
    That is harmless, because only keys that tomllib has found are looked up. The first match wins.
    """
    lines: dict[str, int] = {}
    table = ""
    for number, line in enumerate(text.split("\n"), start=1):
        if header := _TABLE.match(line):
            table = _plain_key(header[1])
            lines.setdefault(table, number)
        elif pair := _KEY.match(line):
            key = _plain_key(pair[1])
            lines.setdefault(f"{table}.{key}" if table else key, number)
    return lines


def _plain_key(written: str) -> str:
    return ".".join(part.strip().strip("\"'") for part in written.split("."))
