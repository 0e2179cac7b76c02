"""`replay`: checks that a workflow's code is compatible with an exported history."""

import asyncio
import concurrent.futures
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from fdn.app import App
from fdn.errors import BadRequest
from fdn.services.workflows.history_check import check_history, read_export, workflow_of

__all__ = ("replay",)


def replay(
    code: App | Callable[..., Any], history: bytes | str | os.PathLike[str], *, results: Mapping[str, Any] | None = None
) -> None:
    """Check that a workflow's code fits a history. No step runs, and no node is needed.

    Args:
        code: The workflow's function, or an app that declares it.
        history: The result of `TaskRun.export`, or the path of a file from `fdn task export`.
        results: The results of the steps that the code has added, by name. The default is a stored result of that
            name, or None.

    Raises:
        AssertionError: The code would park the workflow, or could not be played to the history's end.
        BadRequest: `history` cannot be read, or `code` has no such workflow.
    """
    stored = read_export(history if isinstance(history, bytes) else Path(history).read_bytes())
    declared = code.tasks.get(stored.name) if isinstance(code, App) else workflow_of(code)
    if declared is None or not declared.is_workflow:
        raise BadRequest(f"{code!r:.80} has no workflow {stored.name}", hint="pass the workflow's function or app")
    with concurrent.futures.ThreadPoolExecutor(1) as thread:  # the test may have a running loop
        verdict = thread.submit(asyncio.run, check_history(declared, stored, results or {})).result()
    if verdict.mismatch:
        raise AssertionError(f"workflow {stored.name} {stored.id} does not fit: {verdict.mismatch}")
    if verdict.uncertainty:
        raise AssertionError(f"workflow {stored.name} {stored.id} is not checked: {verdict.uncertainty}; see results=")
