"""Compiles the manual's Go worker with a `main` of the caller's."""

import os
import re
import subprocess
from pathlib import Path
from typing import Final

from tools.testing.components import missing_program, program

__all__ = ("build", "manual_blocks")

_ROOT: Final = Path(__file__).parents[2]


def manual_blocks() -> list[str]:
    """Return the manual's `worker.go` and `main.go`."""
    page = (_ROOT / "docs" / "how-to" / "http-workers.md").read_text(encoding="utf-8")
    return re.findall(r"```go\n(.*?)```", page, re.DOTALL)


def build(folder: Path, main: str) -> Path:
    """Return the path of the compiled program in `folder`."""
    if missing := missing_program("go", _ROOT):
        raise SystemExit(f"{missing}; `python3 -m tools test --all` installs it")
    (folder / "worker.go").write_text(manual_blocks()[0], encoding="utf-8")
    (folder / "main.go").write_text(main, encoding="utf-8")
    command = [program("go", _ROOT), "build", "-o", "go-worker", "worker.go", "main.go"]
    cache = _ROOT / ".venv" / "go-cache"  # the standard library takes a minute to compile
    environment = os.environ | {"CGO_ENABLED": "0", "GOTOOLCHAIN": "local", "GOCACHE": str(cache)}
    subprocess.run(command, cwd=folder, env=environment, check=True, timeout=900)
    return folder / "go-worker"
