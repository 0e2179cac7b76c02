"""Keeps a running node on its own release of fdn, also after an installer has replaced the files.

A node imports most of its parts at their first use. So it copies fdn's sources into one unnamed temporary file at its
start, and a finder compares each later import with that copy. An unchanged module loads as usual, from its cached
bytecode. A changed or deleted module is compiled from the copy.

A forkserver runs this source before it imports fdn, so the module's top level imports only the standard library.
"""

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from types import CodeType
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from fdn.values.process_hooks import ProcessHooks

__all__ = ("RELEASE", "PinnedRelease")

# Folders whose code only commands and tests run.
_NOT_COPIED: Final = frozenset({"__pycache__", "bench", "bridge", "commands", "demo", "deployment", "soak", "testing"})
_FREE_BYTES_MIN: Final = 128 * 2**20  # a smaller rest of the temporary folder is left to the program
_READ_BYTES: Final = 64 * 1024
_OWN_FILE: Final = "values/pinned_release.py"
_ROOT_FILE: Final = "__init__.py"  # it holds the version, so it differs between any two releases


class _Copy:
    """The temporary file: the sources, and behind them their index. It closes when its last reader drops it.

    Attributes:
        index: The size and the offset of each file, by its path within the package.
    """

    def __init__(self, descriptor: int, index_at: int, index: dict[str, list[int]]) -> None:
        self.descriptor = descriptor
        self.index_at = index_at
        self.index = index
        self._status = os.fstat(descriptor)

    def is_open(self) -> bool:
        """Return False if the program has closed the descriptor, as a daemon does after its fork."""
        try:
            return os.path.samestat(os.fstat(self.descriptor), self._status)
        except OSError:
            return False

    def read(self, file: str) -> bytes:
        return os.pread(self.descriptor, *self.index[file])

    def __del__(self) -> None:
        try:
            if self.is_open():
                os.close(self.descriptor)
        except AttributeError, TypeError:  # the exiting interpreter has cleared the module `os`
            return


class PinnedRelease:
    """The finder of fdn's own modules.

    Args:
        root: The folder of the package `fdn`.
    """

    def __init__(self, root: str) -> None:
        self._root = root
        self._root_source = _read(f"{root}/{_ROOT_FILE}")  # None in a zip file or a frozen program
        self._copy: _Copy | None = None

    def pin(self, hooks: "ProcessHooks") -> None:
        """Load only this release's modules, until `hooks` is released."""
        hooks.add_finder(self, is_first=False, lifespan=self._copied)

    @contextlib.contextmanager
    def _copied(self) -> Iterator[None]:
        """Hold a copy of the sources. Without room for one, the finder refuses the modules of another release."""
        if self._root_source is not None:
            with contextlib.suppress(OSError):
                copy = _copy_of(self._root)
                self._copy = None if self._is_replaced() else copy
        try:
            yield
        finally:
            self._copy = None

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        """Return the spec of a module that the copy holds, or None to let Python's finders go on.

        Raises:
            Error: The files belong to another release, and the copy lacks the module.
        """
        package, *inner = name.split(".")
        if package != "fdn":
            return None
        copy = self._open_copy()
        for file in ("/".join(inner) + ".py", "/".join([*inner, _ROOT_FILE])):
            if copy is not None and file in copy.index:
                loader = _PinnedLoader(name, f"{self._root}/{file}", self, file)
                return spec_from_file_location(name, loader.path, loader=loader)
        if copy is None or PathFinder.find_spec(name, path) is not None:  # else neither release has the module
            self._refuse_if_replaced(name)
        return None

    def source(self, file: str) -> bytes | None:
        """Return the copy of a file, by its path within the package, or None without a copy."""
        copy = self._open_copy()
        return None if copy is None else copy.read(file)

    def files_in(self, folder: str) -> dict[str, bytes]:
        """Return this release's files in a folder, by name."""
        prefix = folder.removeprefix(f"{self._root}/") + "/"
        if (copy := self._open_copy()) and (files := [it for it in copy.index if it.startswith(prefix)]):
            return {it.removeprefix(prefix): copy.read(it) for it in files}
        self._refuse_if_replaced(folder)
        return {it: _content(f"{folder}/{it}") for it in os.listdir(folder)}

    def for_child(self) -> tuple[str, list[int]]:
        """Return the statements that pin a new interpreter to this release, and the descriptors that it needs."""
        if (copy := self._open_copy()) is None:
            self._refuse_if_replaced("the code of worker processes")
            return "", []
        source = f"__import__('os').pread({copy.descriptor}, *{copy.index[_OWN_FILE]})"
        adopt = f"import sys; sys.meta_path.insert(0, RELEASE.adopt({copy.descriptor}, {copy.index_at}))".encode()
        names = {"__name__": __name__, "__file__": f"{self._root}/{_OWN_FILE}"}
        return f"exec({source} + {adopt!r}, {names!a}); ", [copy.descriptor]

    def adopt(self, descriptor: int, index_at: int) -> "PinnedRelease":
        """Use the copy of the parent process, and return this finder."""
        index = os.pread(descriptor, os.fstat(descriptor).st_size - index_at, index_at)
        self._copy = _Copy(descriptor, index_at, json.loads(index))
        self._root_source = self._copy.read(_ROOT_FILE)
        return self

    def _open_copy(self) -> _Copy | None:
        copy = self._copy
        return copy if copy is not None and copy.is_open() else None

    def _is_replaced(self) -> bool:
        path = f"{self._root}/{_ROOT_FILE}"
        try:
            return self._root_source is not None and _content(path) != self._root_source
        except OSError as error:  # a lack of descriptors proves nothing
            return isinstance(error, FileNotFoundError)

    def _refuse_if_replaced(self, wanted: str) -> None:
        if self._is_replaced():
            from fdn.errors import Error

            raise Error(
                f"fdn's files were replaced, so this process cannot load {wanted}; restart this node",
                hint="send SIGTERM, or pass a command to `fdn upgrade run`",
            )


class _PinnedLoader(SourceFileLoader):
    def __init__(self, name: str, path: str, release: PinnedRelease, file: str) -> None:
        super().__init__(name, path)
        self._release = release
        self._file = file

    def get_code(self, fullname: str) -> CodeType | None:
        if (source := self._release.source(self._file)) is None:
            return super().get_code(fullname)
        # The comparison comes last, because an installer may be writing the file at this moment.
        with contextlib.suppress(OSError, SyntaxError, ValueError, EOFError):
            code = super().get_code(fullname)
            if _content(self.path) == source:
                return code
        return compile(source, self.path, "exec", dont_inherit=True)


def _copy_of(root: str) -> _Copy | None:
    """Copy the package, or return None if the temporary folder is almost full."""
    # `tempfile` is slow to import, and would settle its folder for the whole program.
    path = os.path.join(os.environ.get("TMPDIR") or "/tmp", f"fdn-release-{os.urandom(16).hex()}")
    with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600), "wb", buffering=4 * _READ_BYTES) as output:
        os.unlink(path)
        disk = os.fstatvfs(output.fileno())
        if disk.f_bavail * disk.f_frsize < _FREE_BYTES_MIN:
            return None
        index = {}
        offset = 0
        for file in _files_below(root, ""):
            size = output.write(_content(f"{root}/{file}"))
            index[file] = [size, offset]
            offset += size
        output.write(json.dumps(index).encode())
        output.flush()
        # The descriptors below 3 are a child's standard streams.
        return _Copy(fcntl.fcntl(output, fcntl.F_DUPFD_CLOEXEC, 3), offset, index)


def _files_below(root: str, folder: str) -> Iterator[str]:
    for entry in [*os.scandir(f"{root}/{folder}")]:
        if entry.is_file():
            yield folder + entry.name
        elif entry.name.isidentifier() and entry.name not in _NOT_COPIED:
            yield from _files_below(root, f"{folder}{entry.name}/")


def _content(path: str) -> bytes:
    """Return a file's bytes, with half the system calls of `open`."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        content = b""
        while chunk := os.read(descriptor, _READ_BYTES):
            content += chunk
        return content
    finally:
        os.close(descriptor)


def _read(path: str) -> bytes | None:
    try:
        return _content(path)
    except OSError:
        return None


RELEASE: Final = PinnedRelease(os.path.dirname(os.path.dirname(__file__)))
