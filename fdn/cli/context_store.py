"""The store of command-line contexts: named cluster addresses, as in kubectl, with one file each.

A command uses the current context unless a flag or variable names a cluster.

    $XDG_CONFIG_HOME/fdn/contexts/NAME.toml      join = [...], and any other setting
    $XDG_CONFIG_HOME/fdn/current                 the name of the current context

`fdn up` records its `pid` in its context. Commands can then see that the cluster has ended, and do not wait for it.
"""

import contextlib
import json
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fdn.errors import ConfigError, Conflict, NotFound
from fdn.settings.config_file import read_toml
from fdn.values.text_files import decode

__all__ = ("ClusterContext", "ContextStore", "user_folder")

_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,63}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterContext:
    """The content of one context file.

    Attributes:
        join: Base addresses of the nodes to connect to.
        cluster: The cluster's name. If empty, the other settings decide.
        key_file: The secret key for this cluster. If empty, the other settings decide.
        pid: The process that runs the cluster, as `fdn up` does, or 0.
    """

    join: tuple[str, ...] = ()
    cluster: str = ""
    key_file: str = ""
    pid: int = 0

    @property
    def ended(self) -> bool:
        """Whether the context names a process, and that process has exited."""
        if self.pid <= 0:
            return False
        try:
            # Signal 0 only tests whether the process exists. `OverflowError` means a number too large for a process id.
            os.kill(self.pid, 0)
        except ProcessLookupError, OverflowError:
            return True
        except PermissionError:
            pass  # the process exists, and belongs to another user
        return False


class ContextStore:
    """The contexts of one user."""

    def __init__(self, root: Path) -> None:
        """Store contexts under `root`, which is created on the first write."""
        self._root = root

    @classmethod
    def of_user(cls, env: Mapping[str, str]) -> "ContextStore":
        """Return the store in the configuration folder that the environment `env` selects."""
        return cls(user_folder(env, "XDG_CONFIG_HOME", ".config"))

    def path(self, name: str) -> Path:
        """Return the path of a context's file, which need not exist. Raise `ConfigError` for an invalid name."""
        if not _NAME.fullmatch(name):
            raise ConfigError(
                f'context "{name}": expected 1 to 64 characters of A-Z a-z 0-9 . _ -, the first no . or -'
            )
        return self._root / "contexts" / f"{name}.toml"

    def names(self) -> list[str]:
        """Return the names of all contexts, sorted."""
        try:
            return sorted(path.stem for path in (self._root / "contexts").glob("*.toml") if _NAME.fullmatch(path.stem))
        except PermissionError:  # HOME belongs to another user
            return []

    def read(self, name: str) -> ClusterContext:
        """Read a context from its file.

        Raises:
            NotFound: There is no context of that name.
            ConfigError: The file is damaged.
        """
        path = self.path(name)
        if not os.path.exists(path):
            known = ", ".join(self.names())
            raise NotFound(
                f'there is no context "{name}"',
                hint=f"there are: {known}" if known else "`fdn up` makes one, and `fdn context add`",
                context=name,
            )
        tree, _ = read_toml(path)
        join, cluster, pid = tree.get("join", []), tree.get("cluster", ""), tree.get("pid", 0)
        key_file = tree.get("key_file", "")
        if (
            not isinstance(join, list)
            or not all(isinstance(address, str) for address in join)
            or not isinstance(cluster, str)
            or not isinstance(key_file, str)
            or not isinstance(pid, int)
        ):
            raise ConfigError(
                f"{path}: expected join as a list of strings, cluster and key_file as strings, pid as a number",
                hint="correct the file, or delete it",
            )
        return ClusterContext(join=tuple(join), cluster=cluster, key_file=key_file, pid=pid)

    def write(self, name: str, context: ClusterContext) -> None:
        """Make or replace a context."""
        # JSON strings and lists of strings are valid TOML.
        lines = [f"join = {json.dumps(list(context.join), ensure_ascii=False)}"]
        if context.cluster:
            lines.append(f"cluster = {json.dumps(context.cluster, ensure_ascii=False)}")
        if context.key_file:
            lines.append(f"key_file = {json.dumps(context.key_file, ensure_ascii=False)}")
        if context.pid:
            lines.append(f"pid = {context.pid}")
        _write_atomically(self.path(name), "\n".join(lines) + "\n")

    def remove(self, name: str) -> None:
        """Remove a context, and stop using it. It need not exist."""
        self.path(name).unlink(missing_ok=True)
        if self.current() == name:
            self.use("")

    def current(self) -> str:
        """Return the current context's name, or an empty string. That context may have been deleted."""
        path = self._root / "current"
        try:
            name = decode(path.read_bytes(), str(path)).strip()
        except OSError:
            return ""
        return name if _NAME.fullmatch(name) else ""

    def use(self, name: str) -> None:
        """Make `name` the current context. An empty name selects no context."""
        if name:
            self.path(name)  # raises for an invalid name
            _write_atomically(self._root / "current", name + "\n")
        else:
            (self._root / "current").unlink(missing_ok=True)

    def check_free(self, name: str, pid: int) -> None:
        """Check that process `pid` may create a context of this name.

        Raises:
            Conflict: The context belongs to another process that still runs.
        """
        if name not in self.names():
            self.path(name)  # raises for an invalid name
            return
        existing = self.read(name)
        if existing.pid and existing.pid != pid and not existing.ended:
            raise Conflict(
                f'context "{name}" belongs to process {existing.pid}, which still runs',
                hint="stop it, or take another name",
            )

    @contextlib.contextmanager
    def temporary(self, name: str, context: ClusterContext) -> Iterator[None]:
        """Create a context and make it current inside the block. Then delete it, and restore the previous one.

        Raises:
            Conflict: A context of that name belongs to another process that still runs.
        """
        self.check_free(name, context.pid)
        former = self.current()
        self.write(name, context)
        self.use(name)
        try:
            yield
        finally:
            # Another process may have rewritten either file meanwhile. Undo only what is unchanged.
            if self.current() == name:
                self.use(former if former != name and former in self.names() else "")
            if name in self.names() and self.read(name) == context:
                self.path(name).unlink(missing_ok=True)


def user_folder(env: Mapping[str, str], variable: str, below_home: str) -> Path:
    """Return fdn's folder in an XDG base directory. A user without a home folder gets `/`, as in containers."""
    base = env.get(variable, "")
    if os.path.isabs(base):  # the XDG specification ignores relative paths
        return Path(base, "fdn")
    home = env.get("HOME") or os.path.expanduser("~")
    # `expanduser` returns `~` unchanged if the user has no home folder.
    return Path("/" if home == "~" else home, below_home, "fdn")


def _write_atomically(path: Path, content: str) -> None:
    """Replace a file atomically, so that a reader sees either the old content or the new."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        import tempfile  # imported late, because it loads the compression libraries

        descriptor, temp_path = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
        try:
            with open(descriptor, "w", encoding="utf-8") as stream:
                stream.write(content)
            os.replace(temp_path, path)
        except BaseException:
            os.unlink(temp_path)
            raise
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be written: {error.strerror or error}",
            hint="set XDG_CONFIG_HOME to a directory that this user may write to",
        ) from error
