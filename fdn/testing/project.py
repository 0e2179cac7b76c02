"""`follow_project`: applies the `strict` and `warnings_off` of a project's settings file to its tests."""

import os
from pathlib import Path
from typing import Any, Final

__all__ = ("follow_project", "strictness")

strictness: Final[dict[str, Any]] = {}  # the defaults of all test clusters, by setting


def follow_project(file: str | os.PathLike[str] | None = "fdn.toml") -> None:
    """Give later tests the deployed project's settings about warnings. Call it in `conftest.py`.

    `Cluster` and `ProcessCluster` then take `strict` and `warnings_off` from the project's settings. The
    variables `FDN_STRICT` and `FDN_WARNINGS_OFF` override the file, and a cluster's own arguments override both.

    Args:
        file: The project's settings file. None restores the defaults.

    Raises:
        ConfigError: The file is missing or invalid.
    """
    from fdn.settings.config_file import load

    strictness.clear()
    if file is not None:
        variables = {name: os.environ[name] for name in ("FDN_STRICT", "FDN_WARNINGS_OFF") if name in os.environ}
        settings = load(env=variables, files=[Path(file)]).settings
        strictness.update(strict=settings.strict, warnings_off=settings.warnings_off)
