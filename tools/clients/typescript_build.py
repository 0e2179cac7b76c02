"""Compiles the TypeScript package into a scratch folder, where programs import it as `fdn-client`."""

import shutil
import subprocess
from pathlib import Path
from typing import Final

from tools.testing.components import TYPESCRIPT_FOLDER, install_node

__all__ = ("PACKAGE", "TSC", "build")

_ROOT: Final = Path(__file__).parents[2]
PACKAGE: Final = _ROOT / TYPESCRIPT_FOLDER
TSC: Final = PACKAGE / "node_modules" / ".bin" / "tsc"


def build(folder: Path, *programs: Path, tree: Path = _ROOT) -> list[Path]:
    """Install the package of the checkout `tree` in `folder`, copy the programs there, and return their new paths."""
    if not TSC.exists():
        install_node(_ROOT, TYPESCRIPT_FOLDER)
    package = tree / TYPESCRIPT_FOLDER
    if not (package / "node_modules").exists():
        (package / "node_modules").symlink_to(PACKAGE / "node_modules")
    installed = folder / "node_modules" / "fdn-client"
    subprocess.run([TSC, "-p", package, "--outDir", installed / "dist"], check=True, timeout=300)
    shutil.copy(package / "package.json", installed)
    (installed / "node_modules").symlink_to(PACKAGE / "node_modules")
    return [Path(shutil.copy(program, folder)) for program in programs]
