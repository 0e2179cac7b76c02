"""A new build on the local disk, with its source files and apps. Loading an app imports the build's code."""

import contextlib
import importlib
import os
import shutil
import sys
import tempfile
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from fdn.errors import BadRequest, NotFound
from fdn.hosting.installation import app_folder
from fdn.runtime.diagnostics.loaded_code import ModuleSource, read_source
from fdn.services.code.local_index import source_files
from fdn.values.text_files import user_path

__all__ = ("NewBuild", "opened_build")

_FORMS: Final = "pass a folder, a wheel, a Python file, or MODULE:APP"


class NewBuild:
    """The source files of a build, which lie below one import root.

    Attributes:
        root: The folder from which the build's packages are imported.
        paths: The file of each module.
        apps: The apps that the command line has named, as `MODULE:APP`.
        only_module: The module's name, if the build was given as one file.
    """

    def __init__(self, root: Path, apps: Sequence[str], only_module: str = "") -> None:
        self.root, self.apps, self.only_module = root, list(apps), only_module
        self.paths = dict(source_files(root))
        self.packages = {name.partition(".")[0] for name in self.paths}

    def source(self, module: str) -> ModuleSource | None:
        """Return a module's source, or None if the build lacks the module."""
        return read_source(module, self.paths[module]) if module in self.paths else None

    @contextlib.contextmanager
    def importing(self) -> Iterator[None]:
        """Let imports find this build before any installed version of it. Afterwards, restore the process."""

        def take_out() -> dict[str, object]:
            own = self.packages - {"fdn", "__main__"}
            return {name: sys.modules.pop(name) for name in [*sys.modules] if name.partition(".")[0] in own}

        former, path, dont_write_bytecode = take_out(), sys.path[:], sys.dont_write_bytecode
        sys.path[:] = [str(self.root), *path, os.getcwd()]  # `load_app` would put a missing current folder first
        sys.dont_write_bytecode = True
        importlib.invalidate_caches()
        try:
            with contextlib.redirect_stdout(sys.stderr):
                yield
        finally:
            take_out()
            sys.modules.update(former)  # type: ignore[arg-type]
            sys.path[:], sys.dont_write_bytecode = path, dont_write_bytecode


@contextlib.contextmanager
def opened_build(given: str, apps: Sequence[str] = ()) -> Iterator[NewBuild]:
    """Open a folder, a wheel, a Python file or `MODULE:APP`.

    Raises:
        NotFound: There is no such build.
        BadRequest: It has another form, or holds no Python.
    """
    text, colon, attribute = given.strip().partition(":")
    try:
        path = Path(user_path(given.strip()))
    except ValueError as error:
        raise BadRequest(f"{given} cannot be used: {error}") from None
    with tempfile.TemporaryDirectory(prefix="fdn-build-") as scratch:
        if not path.exists() and colon and not text.endswith(".py") and (folder := app_folder(given.strip())):
            build = NewBuild(Path(folder), [given.strip(), *apps])
        elif path.is_dir():
            build = NewBuild(_import_root(path.resolve()), apps)
        elif (file := Path(user_path(text))).suffix == ".py" and file.is_file():
            [(module, _)] = source_files(file.resolve())
            named = [f"{module}:{attribute}"] if attribute else []
            build = NewBuild(_import_root(file.resolve().parent), [*named, *apps], module)
        elif zipfile.is_zipfile(path):
            shutil.unpack_archive(path, scratch, "zip")
            build = NewBuild(_import_root(Path(scratch)), apps)
        elif path.exists():
            raise BadRequest(f'"{given}" is no build', hint=_FORMS)
        else:
            raise NotFound(f'there is no build "{given}"', hint=_FORMS)
        if not build.paths:
            raise BadRequest(f'"{given}" holds no Python file', hint=_FORMS)
        yield build


def _import_root(folder: Path) -> Path:
    """Return the folder for `sys.path`: the first one above any package, or its `src` if that holds Python files."""
    while (folder / "__init__.py").exists() and folder != folder.parent:
        folder = folder.parent
    has_sources = (folder / "src").is_dir() and not (folder / "src/__init__.py").exists()
    return folder / "src" if has_sources and any(source_files(folder / "src")) else folder
