"""A node's local configuration: its `ConfigTree`, the file `config.json`, and the program's handles.

It needs no event loop, and exists before the part starts. A service's `__init__` and the node's own settings therefore
see the last release that the node has saved.
"""

import contextlib
import difflib
import logging
import os
import threading
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any

import msgspec

from fdn.consensus.storage.files import replace_file, verified, with_checksum
from fdn.errors import ConfigError, Error
from fdn.keys.key_files import StorageKey, read_key
from fdn.runtime.loops.fork import ForkGuard
from fdn.services.config.api import LiveConfig
from fdn.services.config.config_tree import ConfigTree, SavedTree
from fdn.services.config.declaration import Config
from fdn.services.config.encryption import SecretCipher
from fdn.services.config.layers import Layers, field_path, local_layers, unknown_path_hint
from fdn.services.config.schema import ConfigSchema, imported_sections
from fdn.services.config.worker_mirror import WorkerMirror
from fdn.settings import Settings
from fdn.settings.config_file import DEFAULT_FILES, LoadedSettings, field_of, live_sections, live_values, read_toml

__all__ = ("LocalConfig",)

_log = logging.getLogger(__name__)


class LocalConfig:
    """Loads and saves a node's `ConfigTree`, and creates one `LiveConfig` for each section. Usable from any thread.

    Attributes:
        loaded: The sources of the node's settings, if it runs as a process.
        cipher: Encrypts the secrets in the file and in the store.
    """

    def __init__(self, file: Path | None, settings: Settings, wall: Callable[[], float]) -> None:
        self.loaded: LoadedSettings | None = None
        self._file = file
        self._values_file = settings.section("config").values_file
        self.cipher = SecretCipher(read_key(settings.key_file) if settings.key_file else None)
        self.tree = ConfigTree(
            _load(file, self.cipher) or SavedTree(node=settings.name), settings, wall, self._read_local
        )
        self.tree.undeclared = self._undeclared
        self.tree.unread_local = self._unread_local
        # the undeclared or misplaced sections that have been warned of
        self._warned: set[str] = set()
        self._handles: dict[str, LiveConfig[Any]] = {}
        self._writing = threading.Lock()
        # the content and the encryption key of the last write, so that an unchanged file is not written again
        self._written: tuple[bytes, StorageKey | None] = self.tree.encode(), None
        # imported sections whose declaration has failed, and is not tried again
        self._unusable: set[str] = set()
        self._guard = ForkGuard("this node")
        # runs in a forked child, whose handles must then read the shared memory
        self._guard.on_fork = self._on_fork

    def declare(self, kind: type[Config], port: Any) -> LiveConfig[Any]:
        """Return the handle of a section.

        Raises:
            ConfigError: The class or its local values are invalid, or another class has its section's name.
        """
        schema = ConfigSchema(kind)
        with self.tree.lock:
            if (handle := self._handles.get(schema.name)) is None:
                section, mirror = self.tree.declare(schema), WorkerMirror(list(schema.fields))
                handle = LiveConfig(schema, port, mirror)
                handle._publish({path: it[-1].value for path, it in section.layers.items()}, section.snapshot)
                section.on_change, section.take_worker_reads = handle._publish, mirror.take_marks
                self._handles[schema.name] = handle
                self._warn_of_undeclared()
            elif self.tree.sections[schema.name].schema.kind is not kind:
                raise ConfigError(
                    f"two classes declare the section {schema.name}",
                    hint=f'name one of them: class {kind.__name__}(fdn.Config, name="...")',
                )
        return handle

    def declare_imported(self, names: Collection[str]) -> bool:
        """Declare imported `Config` classes before their first use, so that the node can validate releases with them.

        A process that the command line started declares all classes. Any other process declares the sections in
        `names`.

        Returns:
            Whether a section was added.
        """
        with self.tree.lock:
            before = len(self.tree.sections)
            for name, kind in imported_sections().items():
                if (self.loaded or name in names) and name not in self.tree.sections and name not in self._unusable:
                    try:
                        self.tree.declare(ConfigSchema(kind))
                    except Error as error:
                        self._unusable.add(name)
                        _log.error("section %s cannot be used: %s", name, error)
            self._warn_of_undeclared()
            return len(self.tree.sections) > before

    def save(self) -> str:
        """Write the tree to its file if it has changed. Blocks, and returns an error text or an empty string."""
        with self._writing:
            if (file := self._file) is None:
                return ""
            data = self.tree.encode()
            # the key counts only if there is a secret, so that a new key alone causes no write
            if (wanted := (data, self.cipher.file_key if b'"$secret"' in data else None)) != self._written:
                try:
                    replace_file(file, with_checksum(self.cipher.for_file(data)))
                except OSError as error:
                    _log.error("%s cannot be written: %s", file, error)
                    return f"cannot store the release: {error.strerror}"
                self._written = wanted
        return ""

    def close(self) -> None:
        """Stop updating the handles. They keep their last snapshots."""
        with self.tree.lock:
            self._file = None
            # without layers, a released or overridden log level is withdrawn
            self.tree.own_settings.set_level([])
            while self._handles:
                name, handle = self._handles.popitem()
                # `tuple()` reports no reads, because the shared memory is about to close
                self.tree.sections[name].take_worker_reads = tuple
                handle._close()

    def _files(self) -> Sequence[Path]:
        if self._values_file:
            return [Path(self._values_file)]
        return self.loaded.files if self.loaded else [path for path in DEFAULT_FILES if path.exists()]

    def _read_local(self, schema: ConfigSchema) -> Layers:
        return local_layers(schema, self._files(), os.environ)

    def _undeclared(self) -> dict[str, str]:
        """Return the source of each section that a file or variable sets, and no class declares."""
        try:
            written = live_sections(self._files(), os.environ)
        except ConfigError:  # `drift` reports an unreadable file
            return {}
        return {name: source for name, source in written.items() if name not in self.tree.sections}

    def _misplaced(self) -> dict[str, str]:
        """Return a sentence for each declared section that the values file has outside its table `config`."""
        if not self._values_file:
            return {}
        try:
            tables, _ = read_toml(Path(self._values_file))
        except ConfigError:  # `drift` reports an unreadable file
            return {}
        return {
            name.lower(): f"[{name}] in {self._values_file} is ignored; write [config.{name}]"
            for name, table in tables.items()
            if name.lower() in self.tree.sections and isinstance(table, dict)
            if not any(field_of(f"{name}.{key}") for key in table)  # the file may hold the node's settings too
        }

    def _unread_local(self) -> dict[str, str]:
        """Return the reason for each path of a declared section that a file or variable sets without effect."""
        found = self._misplaced()
        with contextlib.suppress(ConfigError):  # `drift` reports an unreadable file
            for schema in (it.schema for it in self.tree.sections.values()):
                for _, name, _, source in live_values(schema.groups, self._files(), os.environ):
                    if not field_path(name, schema.fields):
                        found[name] = f"{source} sets it, but it is no field; {unknown_path_hint(name, schema.fields)}"
        return found

    def _warn_of_undeclared(self) -> None:
        """Warn once of each undeclared or misplaced section.

        A program that the command line did not start may declare its class later, so it is warned only of a likely
        typo.
        """
        for name, sentence in self._misplaced().items():
            if name not in self._warned:
                self._warned.add(name)
                _log.warning("%s", sentence)
        for name, source in self._undeclared().items():
            known = {*self.tree.sections, *imported_sections()}
            near = difflib.get_close_matches(name, known, 1, 0.75)
            if name not in known | self._warned and (near or self.loaded):
                self._warned.add(name)
                advice = f"; did you mean {near[0]}?" if near else ""
                _log.warning("%s is ignored, because no class declares the section %s%s", source, name, advice)

    def _on_fork(self) -> None:
        for handle in self._handles.values():
            handle._follow_mirror()


def _load(file: Path | None, cipher: SecretCipher) -> SavedTree | None:
    """Read `config.json`. Return None if the file is missing or unusable."""
    if file is None:
        return None
    try:
        data = verified(file.read_bytes())
        if cipher.lacks_key(data):
            raise ValueError("the node's key file lacks the storage key of a secret")
        return msgspec.json.decode(cipher.from_file(data), type=SavedTree)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
        _log.error("%s cannot be read, so the node has no release until a member answers: %s", file, error)
        return None
