"""Converts a configuration of Elixir's libcluster into discovery sources of fdn, with a verdict on each option.

libcluster calls each configured strategy a *topology*. Each of its options is kept as part of a source, not needed,
ignored or refused. A refused option has an effect that fdn cannot reproduce, which the operator has to know.
`fdn.discovery.libcluster_strategies` converts the individual strategies.
"""

import dataclasses
import enum
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fdn.discovery.elixir_parser import Atom, ElixirExpression, ShadowedKey, keep_repeated, read_values
from fdn.discovery.libcluster_strategies import STRATEGIES, LibclusterOptions
from fdn.errors import ConfigError
from fdn.values.discovery_sources import Source, parse_source
from fdn.values.text_files import read_text
from fdn.values.toml_file import read_toml

__all__ = ("Migration", "MigrationStep", "OptionVerdict", "migrate", "read_topologies")

# For each callback option of a topology, the standard Erlang and Elixir functions, which fdn does not need.
_DEFAULT_CALLS: Final = {
    "connect": {"net_kernel.connect_node", "net_kernel.connect", "Node.connect"},
    "disconnect": {"erlang.disconnect_node", "net_kernel.disconnect_node", "net_kernel.disconnect", "Node.disconnect"},
    "list_nodes": {"erlang.nodes", "Node.list"},
}


class OptionVerdict(enum.StrEnum):
    """The outcome of converting one option."""

    KEPT = "kept"
    NEEDLESS = "not needed"
    REFUSED = "refused"
    IGNORED = "ignored"


@dataclass(frozen=True, slots=True)
class MigrationStep:
    """The verdict on one option of one topology, with its reason."""

    topology: str
    option: str
    value: str
    verdict: OptionVerdict
    why: str


@dataclass(frozen=True, slots=True)
class Migration:
    """The result of converting a file of topologies.

    Attributes:
        sources: For `discovery.sources`.
        interval_s: For `discovery.interval_s`; None leaves the default.
        secrets: The required content of each source's `key_file`, by path.
        steps: The verdict on each option.
    """

    sources: tuple[str, ...]
    interval_s: float | None
    secrets: Mapping[str, str]
    steps: tuple[MigrationStep, ...]

    @property
    def refused(self) -> tuple[MigrationStep, ...]:
        """The options whose effect fdn cannot reproduce."""
        return tuple(step for step in self.steps if step.verdict is OptionVerdict.REFUSED)

    @property
    def ignored(self) -> tuple[MigrationStep, ...]:
        """The entries that have no effect, such as a duplicate name. A node still starts, with a warning."""
        return tuple(step for step in self.steps if step.verdict is OptionVerdict.IGNORED)

    def parsed(self) -> list[Source]:
        """Return the parsed sources, with each secret inlined, so that its key file need not exist."""
        made = []
        for text in self.sources:
            source = parse_source(text)
            secret = self.secrets.get(source.options.get("key_file", ""))
            if secret is not None:
                source = dataclasses.replace(source, options={**source.options, "secret": secret})
            made.append(source)
        return made


def read_topologies(path: Path) -> dict[str, Mapping[str, Any]]:
    """Read the topologies of an Elixir file, or of a JSON or TOML file with the same names.

    Raises:
        ConfigError: The file cannot be read, or holds no topology.
    """
    try:
        topologies = keep_repeated(_topologies(path))
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{path} cannot be read: {error}", file=str(path)) from error
    if not any(map(_is_topology, topologies.values())):
        raise ConfigError(
            f"{path} holds no topologies of libcluster", hint="it should say topologies: [NAME: [strategy: ...]]"
        )
    return topologies


def migrate(topologies: Mapping[str, Mapping[str, Any]]) -> Migration:
    """Convert topologies to discovery sources, and judge each of their options."""
    sources: list[str] = []
    steps: list[MigrationStep] = []
    secrets: dict[str, str] = {}
    intervals: list[float] = []
    for name, topology in topologies.items():
        if isinstance(name, ShadowedKey) or not _is_topology(topology):
            why = _duplicate_reason(name) if isinstance(name, ShadowedKey) else f"{name} names no strategy as a value"
            steps.append(MigrationStep(str(name), "topology", _format_value("", topology), OptionVerdict.IGNORED, why))
            continue
        strategy = str(topology.get("strategy", "")).removeprefix("Elixir.")
        make = STRATEGIES.get(strategy)
        if make is None:
            why = "no such strategy here: have a script write the addresses to a file, and name it as file:///PATH"
            steps.append(MigrationStep(name, "strategy", strategy or "none", OptionVerdict.REFUSED, why))
            continue
        config = topology.get("config") or {}
        if not isinstance(config, Mapping):
            steps.append(
                MigrationStep(
                    name, "config", _format_value("", config), OptionVerdict.IGNORED, "write it as a list of options"
                )
            )
        options = LibclusterOptions(config if isinstance(config, Mapping) else {})
        # The converter returns the sources, and records its verdicts in `options`.
        found = make(options)
        sources += found
        secrets |= options.secrets
        intervals += options.intervals_s
        became = ", ".join(found) if found else options.why_not
        steps.append(
            MigrationStep(name, "strategy", strategy, OptionVerdict.KEPT if found else OptionVerdict.REFUSED, became)
        )
        steps += (
            MigrationStep(name, str(option), _format_value(option, value), *_verdict_for(options, option, value))
            for option, value in options
        )
        steps += (
            MigrationStep(name, option, "none", OptionVerdict.REFUSED, why) for option, why in options.missing.items()
        )
        steps += _judge_other_keys(name, topology)
    return Migration(tuple(dict.fromkeys(sources)), min(intervals, default=None), secrets, tuple(steps))


def _verdict_for(options: LibclusterOptions, option: str, value: Any) -> tuple[OptionVerdict, str]:
    if isinstance(option, ShadowedKey):
        return OptionVerdict.IGNORED, _duplicate_reason(option)
    if isinstance(value, ElixirExpression) and option not in options.refused:
        return OptionVerdict.REFUSED, "it is code, and only values are read: replace it with its value"
    if option in options.ignored:
        return OptionVerdict.IGNORED, options.ignored[option]
    if option in options.kept:
        return OptionVerdict.KEPT, options.kept[option]
    if option in options.needless:
        return OptionVerdict.NEEDLESS, options.needless[option]
    return OptionVerdict.REFUSED, options.refused.get(option, "the strategy has no such option")


def _judge_other_keys(name: str, topology: Mapping[str, Any]) -> Iterator[MigrationStep]:
    """Yield the verdicts on a topology's keys other than `strategy` and `config`."""
    for option, value in topology.items():
        if option in ("strategy", "config"):
            continue
        # A callback is written as {module, function, arguments}.
        called = tuple(value[:2]) if isinstance(value, Sequence) and not isinstance(value, str) else ()
        if isinstance(option, ShadowedKey):
            yield MigrationStep(
                name, str(option), _format_value(option, value), OptionVerdict.IGNORED, _duplicate_reason(option)
            )
        elif ".".join(map(str, called)) in _DEFAULT_CALLS.get(option, ()) or (
            called and str(called[0]).lower().startswith("partisan")
        ):
            yield MigrationStep(
                name, option, _format_value(option, value), OptionVerdict.NEEDLESS, "nodes connect by themselves"
            )
        else:
            why = (
                "functions are not called: `node.facts()` reports membership changes"
                if called
                else "it means nothing here"
            )
            yield MigrationStep(name, option, _format_value(option, value), OptionVerdict.REFUSED, why)


def _duplicate_reason(name: str) -> str:
    return f"{name} appears twice in the file, and only the last one counts; remove one, or rename it"


def _is_topology(value: object) -> bool:
    return isinstance(value, Mapping) and "strategy" in value


def _topologies(path: Path) -> Iterator[tuple[str, Any]]:
    match path.suffix.lower():
        case ".json":
            found = [json.loads(read_text(path), object_pairs_hook=keep_repeated)]
        case ".toml":
            found = [read_toml(path)[0]]
        case _:
            found = [*read_values(read_text(path), "topologies")]
    # Descend through these optional wrapper keys.
    for above in ("libcluster", "topologies"):
        found = [inner for tree in found if isinstance(tree, Mapping) for inner in _below(tree, above) or [tree]]
    return ((str(name), topology) for topologies in found for name, topology in topologies.items())


def _below(tree: Mapping[str, Any], name: str) -> list[Mapping[str, Any]]:
    """Return the mappings under the key `name`, shadowed ones too, except a topology that has this name."""
    return [
        inner
        for key, inner in tree.items()
        if str(key) == name and isinstance(inner, Mapping) and not _is_topology(inner)
    ]


def _format_value(option: str, value: Any) -> str:
    """Format an option's value in Elixir syntax, and mask a secret."""
    if str(option) == "secret":
        return "..."
    match value:
        case ElixirExpression():
            return str(value)
        case Atom():
            return str(value) if value[:1].isupper() else f":{value}"
        case bool() | None:
            return {True: "true", False: "false", None: "nil"}[value]
        case str():
            return json.dumps(value)
        case Mapping():
            return "[" + ", ".join(f"{name}: {_format_value(name, inner)}" for name, inner in value.items()) + "]"
        case list():
            return "[" + ", ".join(_format_value("", inner) for inner in value) + "]"
        case tuple():
            return "{" + ", ".join(_format_value("", inner) for inner in value) + "}"
    return str(value)
