"""Builds and stacks the layers from which a node takes each value.

From weakest to strongest: default < file < environment < cluster < node < override. The first three are *local* to the
node. Releases set the cluster and node layers. An override is temporary, and belongs to no release.
"""

import contextlib
import difflib
import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias

import msgspec

from fdn.errors import ConfigError
from fdn.services.config.merge import merge_edits
from fdn.services.config.model import CLUSTER_WIDE, ConfigState, path_of, with_trial
from fdn.services.config.schema import ConfigSchema
from fdn.settings.config_file import live_values

__all__ = (
    "LayerValue",
    "Layers",
    "effective_values",
    "field_path",
    "local_layers",
    "override_layers",
    "released_layers",
    "stacked",
    "unknown_path_hint",
)

_log = logging.getLogger(__name__)


class LayerValue(msgspec.Struct, frozen=True):
    """The stored value of a path in one layer, with its origin."""

    layer: str
    value: Any
    source: str = ""
    release: int | None = None
    author: str = ""
    why: str = ""
    at: float | None = None


Layers: TypeAlias = dict[str, list[LayerValue]]  # by path, weakest first


def local_layers(schema: ConfigSchema, files: Sequence[Path], env: Mapping[str, str]) -> Layers:
    """Read a section's defaults, files and variables.

    Raises:
        ConfigError: A file is unreadable, or a value does not fit.
    """
    layers = {path: [LayerValue("default", it, schema.kind.__name__)] for path, it in schema.defaults.items()}
    # Values of dataclass or Struct type. Each is validated once, after all variables have set their fields in it.
    records: dict[str, LayerValue] = {}
    for layer, name, written, source in live_values(schema.groups, files, env):
        path = field_path(name, layers)
        try:
            field = schema.fields[path]
            with _error_source(source, path):
                if inner := name.split(".")[path.count(".") + 1 :]:
                    below = records.get(path, layers[path][-1]).value
                    records[path] = LayerValue(layer, field.patched(below, inner, written), source)
                else:
                    layers[path].append(LayerValue(layer, field.to_stored(written, is_lenient=True), source))
        except KeyError:  # not an error: old and new code share one file during a deployment
            _log.warning("%s: %s is ignored, because it is no field; %s", source, name, unknown_path_hint(name, layers))
    for path, record in records.items():
        with _error_source(record.source, path):
            layers[path].append(msgspec.structs.replace(record, value=schema.fields[path].to_stored(record.value)))
    return layers


def field_path(name: str, paths: Collection[str]) -> str:
    """Return the path of the field that a file's key or a variable sets, wholly or in part. Empty if there is none."""
    return name if name in paths else next((it for it in paths if f"{name}.".startswith(f"{it.lower()}.")), "")


@contextlib.contextmanager
def _error_source(source: str, path: str) -> Iterator[None]:
    """Prefix a `ConfigError` with the file or variable that has set the value."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"{source}: {error.message}", hint=error.hint, key=path) from None


def released_layers(state: ConfigState, node: str) -> Layers:
    """Return the cluster and node layers that `node` should run, with its trial and the unmerged edits."""
    head, trial = state.head, state.head.trial
    values = (merge_edits(head, state.edits) if state.edits else head).stable.values
    if trial is not None and node in trial.nodes:
        values = with_trial(values, trial.release)
    layers: Layers = {}
    for key, it in sorted(values.items()):
        path, _, only = key.partition("@")
        if only in ("", node):
            number = it.release if it.release <= head.last else None
            source = f"release {number}" if number else "cut-off edit, not merged yet"
            source += ", on trial" if trial is not None and number == trial.release.number else ""
            found = LayerValue(
                "node" if only else "cluster", it.value, source, number, it.by.author, it.by.why, it.by.at
            )
            layers.setdefault(path, []).append(found)
    return layers


def override_layers(state: ConfigState, node: str, wall: float) -> Layers:
    """Return the overrides in force on `node`."""
    layers: Layers = {}
    covering = (it for name, it in state.overrides.items() if node in it.nodes or name.endswith(CLUSTER_WIDE))
    for it in sorted(covering, key=lambda it: it.by.at):
        if wall < it.ends_at and not it.dropped:
            source = f"override for {max(0.0, it.ends_at - it.by.at):.0f} s"
            found = LayerValue("override", it.value, source, None, it.by.author, it.by.why, it.by.at)
            layers.setdefault(path_of(it.path), []).append(found)
    return layers


def stacked(lowest: Layers, *higher: Layers) -> Layers:
    """Stack the layers `higher` on `lowest`. Paths that `lowest` lacks are ignored."""
    return {path: own + [it for each in higher for it in each.get(path, ())] for path, own in lowest.items()}


def effective_values(layers: Layers) -> dict[str, Any]:
    """Return the effective value of each path, which is that of its strongest layer."""
    return {path: each[-1].value for path, each in layers.items()}


def unknown_path_hint(path: str, known: Iterable[str]) -> str:
    """Return a "did you mean" hint for an unknown path."""
    paths = sorted(known, key=lambda it: (it.startswith("fdn."), it))
    near = [it for it in paths if f".{path}." in f".{it}."] or difflib.get_close_matches(path[:200], paths, 1, 0.75)
    return f"did you mean {near[0]}?" if near else "`fdn config get` lists the paths that running nodes declare"
