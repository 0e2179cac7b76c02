"""Contexts: which cluster commands talk to when no flag says so, one small file each.

    $XDG_CONFIG_HOME/fdn/contexts/NAME.toml      join = [...], and any other setting
    $XDG_CONFIG_HOME/fdn/current                 the name of the one in use

`fdn up` writes one with its `pid`, so that a context whose cluster has ended is recognised, and is not waited for.
"""

import contextlib
import json
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from fdn._dataclass import dataclass
from fdn.config_file import read_toml
from fdn.errors import ConfigError, Conflict, NotFound

__all__ = ("ClusterContext", "ContextStore", "user_folder")

_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,63}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterContext:
    """What a context says.

    Attributes:
        join: Base addresses of nodes to talk to.
        cluster: The cluster's name; empty leaves it to the other settings.
        key_file: The secret key to talk to it with; likewise.
        pid: The process that the cluster lives and dies with, or 0.
    """

    join: tuple[str, ...] = ()
    cluster: str = ""
    key_file: str = ""
    pid: int = 0

    @property
    def ended(self) -> bool:
        """Whether the process it lives with is gone."""
        if self.pid <= 0:
            return False
        try:
            os.kill(self.pid, 0)
        except (ProcessLookupError, OverflowError):
            return True
        except PermissionError:
            pass  # the process exists, and belongs to another user
        return False


class ContextStore:
    """The contexts of one user."""

    def __init__(self, root: Path) -> None:
        """Keep contexts under `root`, which is made when the first is written."""
        self._root = root

    @classmethod
    def of_user(cls, env: Mapping[str, str]) -> "ContextStore":
        """The store of the user whose environment this is."""
        return cls(user_folder(env, "XDG_CONFIG_HOME", ".config"))

    def path(self, name: str) -> Path:
        """The file of a context, whether it exists or not."""
        if not _NAME.fullmatch(name):
            raise ConfigError(
                f'context "{name}": expected 1 to 64 characters of A-Z a-z 0-9 . _ -, the first no . or -'
            )
        return self._root / "contexts" / f"{name}.toml"

    def names(self) -> list[str]:
        """The contexts there are, sorted."""
        try:
            return sorted(path.stem for path in (self._root / "contexts").glob("*.toml") if _NAME.fullmatch(path.stem))
        except PermissionError:  # HOME belongs to another user
            return []

    def read(self, name: str) -> ClusterContext:
        """One context.

        Raises:
            NotFound: There is none of that name.
            ConfigError: Its file is damaged.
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
        # JSON's strings and lists of strings are TOML's too.
        lines = [f"join = {json.dumps(list(context.join), ensure_ascii=False)}"]
        if context.cluster:
            lines.append(f"cluster = {json.dumps(context.cluster, ensure_ascii=False)}")
        if context.key_file:
            lines.append(f"key_file = {json.dumps(context.key_file, ensure_ascii=False)}")
        if context.pid:
            lines.append(f"pid = {context.pid}")
        _replace(self.path(name), "\n".join(lines) + "\n")

    def remove(self, name: str) -> None:
        """Remove a context, and stop using it. It need not exist."""
        self.path(name).unlink(missing_ok=True)
        if self.current() == name:
            self.use("")

    def current(self) -> str:
        """The name of the context in use, or empty. It may be of a context that is gone."""
        try:
            name = (self._root / "current").read_text().strip()
        except (OSError, UnicodeDecodeError):
            return ""
        return name if _NAME.fullmatch(name) else ""

    def use(self, name: str) -> None:
        """Use this context from now on; empty uses none."""
        if name:
            self.path(name)  # refuses what could not be a name
            _replace(self._root / "current", name + "\n")
        else:
            (self._root / "current").unlink(missing_ok=True)

    def check_free(self, name: str, pid: int) -> None:
        """Whether process `pid` may make a context of that name.

        Raises:
            Conflict: It belongs to another process that still runs.
        """
        if name not in self.names():
            self.path(name)  # refuses what could not be a name
            return
        held = self.read(name)
        if held.pid and held.pid != pid and not held.ended:
            raise Conflict(
                f'context "{name}" belongs to process {held.pid}, which still runs',
                hint="stop it, or take another name",
            )

    @contextlib.contextmanager
    def temporary(self, name: str, context: ClusterContext) -> Iterator[None]:
        """Use a context for as long as the block runs, then the former one again.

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
            # Another process may have taken over either file by now; then it is not ours to undo.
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
    return Path("/" if home == "~" else home, below_home, "fdn")


def _replace(path: Path, content: str) -> None:
    """Write a file so that a reader sees the old content or the new, never half of it."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        import tempfile  # here, because it loads the compression libraries

        descriptor, fresh = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
        try:
            with open(descriptor, "w", encoding="utf-8") as stream:
                stream.write(content)
            os.replace(fresh, path)
        except BaseException:
            os.unlink(fresh)
            raise
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be written: {error.strerror or error}",
            hint="set XDG_CONFIG_HOME to a directory that this user may write to",
        ) from error
