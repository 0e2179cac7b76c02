"""The configuration that one node actually runs: an immutable snapshot for each declared section.

`ConfigTree` stacks the released values and overrides on each section's local layers, and builds the snapshot. A section
changes as a whole. If the desired values are invalid for its class, it keeps its last valid values, adds each later
release that fits, and reports a problem.

A *section* is one `Config` class. A *release* is a numbered change of the cluster's values, and a *trial* is a release
that only some nodes run. The *head* has the stable release and the trial. An *override* is a temporary value above all
releases. `Layers` lists each path's values, the weakest first, so `[-1]` is the effective one. A *key* is a path, or
`path@NODE` for one node. A *sealed* value is marked as a secret.

The user's threads declare sections, and the control plane applies states. A lock serialises both; reading a snapshot
takes no lock.
"""

import contextlib
import hashlib
import logging
import threading
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from fdn.errors import ConfigError
from fdn.keys.sealed_secrets import is_sealed, seal
from fdn.scopes.context import get_callees
from fdn.services.config.declaration import reset_read_tracking, track_reads
from fdn.services.config.layers import (
    Layers,
    effective_values,
    override_layers,
    released_layers,
    stacked,
    unknown_path_hint,
)
from fdn.services.config.model import Authorship, ConfigState, StoredRelease, next_release, path_of
from fdn.services.config.own_settings import LOG_LEVEL, OwnSettings
from fdn.services.config.schema import ConfigSchema, imported_sections
from fdn.settings import Settings

__all__ = ("ConfigTree", "RunningSection", "SavedTree")

_log = logging.getLogger(__name__)


class SavedTree(msgspec.Struct):
    """The content of `data_dir/config.json`.

    Attributes:
        good: For each section, the number and layers of the last stable release that was valid for its class.
        read_at: For each path, the wall time of its last read, or of its first declaration.
    """

    format: int = 1
    node: str = ""
    state: ConfigState = msgspec.field(default_factory=ConfigState)
    good: dict[str, tuple[int, Layers]] = {}
    read_at: dict[str, float] = {}


class RunningSection:
    """One declared section, with its current snapshot and the record of its reads.

    Attributes:
        local: The layers below the releases: defaults, files and variables.
        layers: All layers of the current snapshot.
        kept: The release number and the released layers that the section last ran outside a trial.
        problem: The reason why the section does not run the desired values, or empty.
        on_change: Called with the stored values and the snapshot of each change. It may raise `ConfigError`.
        reads: The paths that this process has read since `ConfigTree.collect_reads`.
        take_worker_reads: Returns the paths that worker processes have read since its last call.
        readers: For each path, the services that were seen to read it. The `id` of its `callees` identifies a service.
        worker_reads: All paths that worker processes were seen to read.
        watched: The paths whose every read is recorded. For other paths, only the first read after a change is.
    """

    def __init__(self, schema: ConfigSchema, local: Layers) -> None:
        self.schema = schema
        self.local = local
        self.layers: Layers = {}
        self.kept: tuple[int, Layers] | None = None
        self.snapshot: Any = None
        # the number of the release that the snapshot runs; 0 for none, or for only some of the released values
        self.release = 0
        self.problem = ""
        self.reads: set[str] = set()
        self.readers: dict[str, set[int]] = {}
        self.worker_reads: set[str] = set()
        self.watched: Collection[str] = ()
        self.on_change: Callable[[dict[str, Any], Any], None] = lambda values, snapshot: None
        # `tuple()` is empty: no worker reads until `LocalConfig` sets this
        self.take_worker_reads: Callable[[], Iterable[str]] = tuple

    def apply(self, layers: Layers) -> None:
        """Replace the snapshot as a whole, if a value differs.

        Raises:
            ConfigError: The values do not fit. Nothing has changed.
        """
        values = effective_values(layers)
        if self.snapshot is None or values != effective_values(self.layers):
            snapshot = track_reads(self.schema.build(values), self.schema.name, self._on_read)
            self.on_change(values, snapshot)
            self.snapshot = snapshot
        self.layers = layers

    def _on_read(self, path: str) -> bool:
        """Record a read of `path`. Return whether its next read must be reported too."""
        self.reads.add(path)
        self.readers.setdefault(path, set()).add(id(get_callees()))
        return path in self.watched


class ConfigTree:
    """The sections of one node, and the state that they follow.

    Args:
        read_local: Reads the layers of a section that lie below the cluster's.

    Attributes:
        abandoned_trial: The number of a trial that this node has left, by a restart or for lack of a verdict.
        undeclared: Returns the sections that files or variables set and no class declares, each with its source.
        unread_local: Returns the paths in declared sections that files or variables set in vain, each with the reason.
        secret_paths: The declared paths whose fields are secrets.
    """

    def __init__(
        self,
        saved: SavedTree,
        settings: Settings,
        wall: Callable[[], float],
        read_local: Callable[[ConfigSchema], Layers],
    ) -> None:
        self.saved = saved
        self.sections: dict[str, RunningSection] = {}  # copy-on-write, so that readers need no lock
        self.own_settings = OwnSettings(settings, released_layers(saved.state, saved.node))
        # a trial in the saved state predates this start, so the node does not resume it
        self.abandoned_trial = saved.state.head.trial.release.number if saved.state.head.trial else 0
        self.lock = threading.RLock()
        self._wall = wall
        self._read_local = read_local
        self.undeclared: Callable[[], dict[str, str]] = dict
        self.unread_local: Callable[[], dict[str, str]] = dict
        self.secret_paths: set[str] = set()
        self._unread: set[str] = set()  # the released paths that were logged as ignored

    @property
    def release(self) -> int:
        """The number of the release that this node should run."""
        head = self._without_abandoned_trial(self.saved.state).head
        return (head.trial.release if head.trial and self.saved.node in head.trial.nodes else head.stable).number

    def declare(self, schema: ConfigSchema) -> RunningSection:
        """Add a section and build its first snapshot. It replaces any section with the same name.

        Raises:
            ConfigError: The defaults, files or variables do not fit.
        """
        section = RunningSection(schema, self._read_local(schema))
        with self.lock:
            # sets `section.snapshot`, or leaves it None if no candidate is valid
            self._reconcile(section, *self._desired(self.saved.state))
            if section.snapshot is None:
                raise ConfigError(section.problem)
            self.sections = {**self.sections, schema.name: section}
            fields = (pair for it in self.sections.values() for pair in it.schema.fields.items())
            self.secret_paths = {path for path, field in fields if field.metadata["secret"]}
            others = {path: at for path, at in self.saved.read_at.items() if not path.startswith(f"{schema.name}.")}
            self.saved.read_at = others | {path: self.saved.read_at.get(path, self._wall()) for path in schema.fields}
        return section

    def apply(self, state: ConfigState) -> None:
        """Move each section to `state`. A section for which the values are invalid keeps its last valid release."""
        with self.lock:
            self.saved.state = state
            released, overrides = self._desired(state)
            for section in self.sections.values():
                self._reconcile(section, released, overrides)
            self._log_unread(released)
            # the log level is the only one of fdn's own settings that changes without a restart
            self.own_settings.set_level(stacked({LOG_LEVEL: []}, released, overrides)[LOG_LEVEL])

    def reload(self) -> None:
        """Read files and variables again. A section keeps its layers if the new ones do not fit."""
        for section in self.sections.values():
            with contextlib.suppress(ConfigError):  # `drift` reports it
                local = self._read_local(section.schema)
                section.schema.build(effective_values(stacked(local, *self._desired(self.saved.state))))
                section.local = local

    def edited_paths(self) -> list[str]:
        """Return the paths whose files or variables have changed since this node has read them.

        Raises:
            ConfigError: A file is unreadable, or a value does not fit.
        """
        return [
            path
            for section in self.sections.values()
            for path, value in effective_values(self._read_local(section.schema)).items()
            if value != section.local[path][-1].value
        ]

    def ignored(self, keys: Iterable[str]) -> list[str]:
        """Return the paths of the keys for this node whose section it declares without the field."""
        paths = (path_of(key) for key in keys if key.partition("@")[2] in ("", self.saved.node))
        return [path for path in paths if (it := self.sections.get(path.partition(".")[0])) and path not in it.local]

    def local_values(self, paths: Collection[str]) -> dict[str, Any]:
        """Return the values that defaults, files and variables give to the declared `paths` at this moment.

        Raises:
            ConfigError: A file is unreadable, or a value does not fit.
        """
        schemas = (it.schema for it in self.sections.values() if it.schema.fields.keys() & paths)
        return {path: it[-1].value for each in schemas for path, it in self._read_local(each).items() if path in paths}

    def check(
        self, state: ConfigState, written: Mapping[str, Any], unset: Iterable[str], *, is_stored: bool = False
    ) -> dict[str, dict[str, Any]]:
        """Validate a proposed change of `state` against this node's classes, without applying it.

        Returns:
            For each key that this node declares: the stored `value`, the merge policy `eventual`, and the local value
            `below`.

        Raises:
            ConfigError: The change makes a section invalid, with or without the running trial.
        """
        known: dict[str, dict[str, Any]] = {}
        for key in (*written, *unset):
            path = path_of(key)
            section = self.sections.get(path.partition(".")[0])
            if section is not None and (field := section.schema.fields.get(path)):
                try:
                    value = {"value": field.to_stored(written[key], is_lenient=is_stored)} if key in written else {}
                except ConfigError:
                    if key.partition("@")[2] in ("", self.saved.node):
                        raise
                    continue  # the value is for another node, whose class decides
                known[key] = {
                    "eventual": field.metadata.get("eventual"),
                    "below": section.local[path][-1].value,
                    **value,
                }
            elif self.own_settings.knows(path):
                known[key] = {"value": self.own_settings.stored(path, written[key])} if key in written else {}
        # a known key without a value is being unset
        changes = {key: it.get("value", msgspec.UNSET) for key, it in known.items()}
        head = replace(state.head, stable=next_release(state.head, changes, Authorship()))
        # check the stable values, and also the values as if this node were in the trial
        for trial in [None, replace(head.trial, nodes={self.saved.node: ""})] if head.trial else [None]:
            before, after = (
                effective_values(released_layers(ConfigState(replace(each, trial=trial)), self.saved.node))
                for each in (state.head, head)
            )
            for name in sorted({key.partition(".")[0] for key in known}):
                self._check_section(name, before, after, {path_of(key) for key in known})
        return known

    def _check_section(self, name: str, before: dict[str, Any], after: dict[str, Any], changed: set[str]) -> None:
        """Raise if the released values `after` are invalid for a section because of the paths `changed`.

        A section that was already invalid with `before` does not block an unrelated change.
        """
        section = self.sections.get(name)
        local, running = (
            (effective_values(section.local), effective_values(section.layers))
            if section
            else ({}, effective_values(self.own_settings.applied))
        )

        def validation_error(values: dict[str, Any]) -> ConfigError | None:
            try:
                (section.schema.build if section else self.own_settings.build)(local | values)
            except ConfigError as error:
                return error
            return None

        if (error := validation_error(after)) is None:
            return
        # The released values were invalid already. Test the change against the values that the section runs instead.
        if validation_error(before) is not None:
            kept = {path: it for path, it in running.items() if path not in changed}
            if validation_error(kept | {path: it for path, it in after.items() if path in changed}) is None:
                return
            # released values that were invalid before; leave them out, so that the error names this change
            old = {path for path, it in after.items() if section and not section.schema.fits(path, it)} - changed
            error = validation_error(kept | {path: it for path, it in after.items() if path not in old})
        if error is not None:
            raise error

    def describe(self, prefix: str) -> list[dict[str, Any]]:
        """Return each running path under `prefix` with its layers. An empty prefix omits unreleased `fdn.*` paths."""
        with self.lock:
            found = [
                (path, layers, it.schema.fields[path].metadata | ({"note": it.problem} if it.problem else {}))
                for it in self.sections.values()
                for path, layers in it.layers.items()
            ]
            waiting = self._pending_settings(self.saved.state)
            if prefix.partition(".")[0] == "fdn" or self.own_settings.applied or waiting:
                for path, layers in self.own_settings.layers(self.own_settings.applied).items():
                    if prefix or path in self.own_settings.applied or path in waiting:
                        note = {"note": f"{waiting[path][1]} from the next start"} if path in waiting else {}
                        found.append((path, layers, self.own_settings.facts(path) | note))
        rows = []
        for path, layers, metadata in found:
            if not prefix or f"{path}.".startswith(f"{prefix}."):
                top, *below = (asdict(it) | {"value": _sealed_if_secret(it.value, metadata)} for it in reversed(layers))
                rows.append({"path": path, **top, "node": self.saved.node, **metadata, "below": below})
        return rows

    def drift(self, state: ConfigState) -> list[dict[str, Any]]:
        """Return the paths whose running value differs from the value that `state` and the files ask for."""
        found = [
            (path, *values, "behind the cluster" if path == LOG_LEVEL else "needs a restart with a data_dir")
            for path, values in self._pending_settings(state).items()
        ]
        for name, section in self.sections.items():
            try:
                local = self._read_local(section.schema)
            except ConfigError as error:
                local = section.local
                found.append((name, None, None, f"the next start would fail: {error.message}"))
            for path, expected in effective_values(stacked(local, *self._desired(state))).items():
                if expected != (running := section.layers[path][-1].value):
                    is_edited = local[path][-1].value != section.local[path][-1].value
                    reason = "its file or variable has changed" if is_edited else "behind the cluster"
                    metadata = section.schema.fields[path].metadata
                    found.append(
                        (
                            path,
                            _sealed_if_secret(running, metadata),
                            _sealed_if_secret(expected, metadata),
                            section.problem or reason,
                        )
                    )
        keys = ("node", "path", "running", "expected", "reason")
        return [dict(zip(keys, (self.saved.node, *each), strict=True)) for each in found]

    def collect_reads(self) -> None:
        """Record the current time for each path that was read since the last call, and reset the read tracking."""
        with self.lock:
            for section in self.sections.values():
                paths = section.reads.copy()
                # subtract rather than clear, because other threads may add reads meanwhile
                section.reads -= paths
                reset_read_tracking(section.snapshot)
                section.worker_reads.update(more := [*section.take_worker_reads()])
                for path in section.schema.fields.keys() & {*paths, *more}:
                    self.saved.read_at[path] = self._wall()

    def watch_reads(self, paths: Collection[str]) -> tuple[dict[str, set[int]], set[str]]:
        """Record every read of `paths` until the next call.

        Returns:
            The `readers` of each of these paths, and the paths among them that worker processes have read.
        """
        sections = self.sections.values()
        for section in sections:
            section.watched = frozenset(paths)
        self.collect_reads()
        readers = {path: it.readers[path].copy() for it in sections for path in paths if path in it.readers}
        return readers, {path for it in sections for path in paths if path in it.worker_reads}

    def digest(self) -> bytes:
        """Return 8 bytes that identify the running values.

        A secret contributes its layer and time instead of its value, so the digest does not help to guess it.
        """
        running = {
            path: (it[-1].layer, it[-1].at) if is_sealed(it[-1].value) else it[-1].value
            for layers in (self.own_settings.applied, *(section.layers for section in self.sections.values()))
            for path, it in layers.items()
        }
        return hashlib.blake2b(msgspec.msgpack.encode(running, order="sorted"), digest_size=8).digest()

    def encode(self) -> bytes:
        """Return the content of the node's file."""
        with self.lock:
            return msgspec.json.encode(self.saved)

    def _without_abandoned_trial(self, state: ConfigState) -> ConfigState:
        """Return the state without its trial, if this node has abandoned that trial."""
        is_abandoned = state.head.trial is not None and state.head.trial.release.number == self.abandoned_trial
        return replace(state, head=replace(state.head, trial=None)) if is_abandoned else state

    def _desired(self, state: ConfigState) -> tuple[Layers, Layers]:
        """Return the released layers and the override layers that this node should run."""
        state = self._without_abandoned_trial(state)
        return released_layers(state, self.saved.node), override_layers(state, self.saved.node, self._wall())

    def _pending_settings(self, state: ConfigState) -> dict[str, tuple[Any, Any]]:
        """Return the running and the desired value of each of the node's own settings where they differ."""
        released, overrides = self._desired(state)
        if not self.own_settings.applied and not any(map(self.own_settings.knows, released)):
            return {}
        running, desired = (
            effective_values(self.own_settings.layers(self.own_settings.applied)),
            effective_values(stacked(self.own_settings.layers(released), overrides)),
        )
        return {path: (value, desired[path]) for path, value in running.items() if value != desired[path]}

    def _log_unread(self, released: Layers) -> None:
        """Log once each released value that no field of this node reads, as after a rename."""
        self._unread &= released.keys()
        for path in sorted(released.keys() - self._unread):
            name = path.partition(".")[0]
            section = self.sections.get(name)
            source = released[path][-1].source
            if section is not None and path not in section.schema.fields:
                self._unread.add(path)
                hint = unknown_path_hint(path, section.schema.fields)
                _log.warning("%s: %s is ignored, because it is no field; %s", source, path, hint)
            elif section is None and self.sections and name != "fdn" and name not in imported_sections():
                self._unread.add(path)
                # no warning, because the section may belong to another app
                _log.info("%s: %s is ignored, because no class of this node declares its section", source, path)

    def _reconcile(self, section: RunningSection, released: Layers, overrides: Layers) -> None:
        """Run a section with the best valid values, and record in its `problem` why better values were refused.

        The candidates are the desired release, then the last valid release. A section without a snapshot goes on to the
        individually valid released values, then to its local layers alone. Each such fallback gets the releases that
        fit on top of it. Each candidate is tried with all overrides, with the valid overrides, and with none.
        """
        name, fields, problem = section.schema.name, section.schema.fields, ""
        desired = {path: it for path, it in released.items() if path in fields}
        head = self.saved.state.head
        newest = head.trial.release if head.trial and self.release != head.stable.number else head.stable

        def candidates() -> Iterable[tuple[int, Layers]]:
            yield self.release, desired
            for number, layers in fallbacks():
                yield number, _with_fitting_releases(section, layers, desired, newest)
                yield number, layers

        def fallbacks() -> Iterable[tuple[int, Layers]]:
            if section.kept is not None:
                yield section.kept
            if name in self.saved.good:
                yield self.saved.good[name]
            if section.snapshot is None:  # no release has been valid for this class yet
                paths = fields.keys() & released.keys()
                fitting = {
                    path: released[path]
                    for path in sorted(paths)
                    if section.schema.fits(path, released[path][-1].value)
                }
                yield from ((0, fitting), (0, {}))

        def attempts() -> Iterable[tuple[int, Layers, Layers]]:
            for number, layers in candidates():
                yield number, layers, overrides
                if some := _valid_overrides(section, layers, overrides):
                    yield number, layers, some
                yield number, layers, {}

        for number, layers, top in attempts():
            try:
                section.apply(stacked(section.local, layers, top))
            except ConfigError as error:
                problem = problem or f"refused: {error.message}"
            else:
                section.release = number
                # only a stable release becomes the fallback, never a trial
                if newest is head.stable:
                    section.kept = number, layers
                if number and number == head.stable.number:
                    self.saved.good[name] = number, layers
                break
        if problem and problem != section.problem:
            _log.error("section %s runs release %d; %s", name, section.release, problem, extra={"section": name})
        section.problem = problem


def _with_fitting_releases(section: RunningSection, layers: Layers, desired: Layers, newest: StoredRelease) -> Layers:
    """Move `layers` towards `desired`, by each release whose values are valid together."""
    of_newest = {path_of(it.path) for it in newest.changes}
    by_release: dict[int | None, set[str]] = {}  # None has the unmerged edits, and 0 the paths that were unset earlier
    for path in sorted(layers.keys() | desired.keys()):
        if layers.get(path) != desired.get(path):
            unset_by = newest.number if path in of_newest else 0
            by_release.setdefault(desired[path][-1].release if path in desired else unset_by, set()).add(path)
    for paths in [*by_release.values()] * 2:  # two passes: a release may be valid only together with another
        moved = {path: it for path, it in layers.items() if path not in paths}
        moved |= {path: it for path, it in desired.items() if path in paths}
        with contextlib.suppress(ConfigError):
            section.schema.build(effective_values(stacked(section.local, moved)))
            layers = moved
    return layers


def _valid_overrides(section: RunningSection, layers: Layers, overrides: Layers) -> Layers:
    """Return the overrides that are valid together, so that an invalid one cancels no other. Newer ones win."""
    chosen: Layers = {}
    paths = sorted(overrides.keys() & section.local.keys(), key=lambda path: -(overrides[path][-1].at or 0))
    for path in paths * 2:  # two passes: an override may be valid only together with an older one
        with contextlib.suppress(ConfigError):
            section.schema.build(effective_values(stacked(section.local, layers, chosen, {path: overrides[path]})))
            chosen[path] = overrides[path]
    return chosen


def _sealed_if_secret(value: Any, metadata: Mapping[str, Any]) -> Any:
    """Seal a value that was released before its field became a secret."""
    return seal(value) if metadata["secret"] and not is_sealed(value) else value
