"""Runs processes under `strict`, and fails if one of them, or of their descendants, logs a warning or a refusal.

`fdn.Node()` and `fdn.testing.Cluster` read no variables. They warn where `strict` would refuse, which fails too.
"""

import os
from collections.abc import Mapping
from pathlib import Path

__all__ = ("Strictness",)


class Strictness:
    """Collects the warnings in a file of `folder`."""

    def __init__(self, folder: Path) -> None:
        self._file = folder / ".warnings"

    def added_to(self, environment: Mapping[str, str]) -> dict[str, str]:
        path = os.pathsep.join((str(Path(__file__).with_name("strict_site")), environment["PYTHONPATH"]))
        return {**environment, "FDN_STRICT": "1", "STRICTNESS_FILE": str(self._file), "PYTHONPATH": path}

    def assert_no_warning(self) -> None:
        assert not self._file.exists(), f"fdn has warned:\n{self._file.read_text(encoding='utf-8')}"
