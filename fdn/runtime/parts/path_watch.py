"""Runs a node's checks of folders and files on a thread, and reports their faults as problems."""

import asyncio
import contextvars
import logging
from typing import Final

from fdn.scopes.background import cancel, start_task
from fdn.settings.path_checks import PathCheck
from fdn.transports.offload import offload
from fdn.warnings.problems import Problem

__all__ = ("PathWatch",)

_log = logging.getLogger(__name__)
_FRESH_S: Final = 30.0  # a result without faults is cached for this long
_WAIT_S: Final = 0.3  # the longest wait for a check, because a folder on a network disk may hang


class PathWatch:
    """Checks the paths in a node's settings. It belongs to the user's loop.

    It has no timer: a call of `problems` starts the next check.
    """

    def __init__(self, node_name: str) -> None:
        self._name = node_name
        self._loop = asyncio.get_running_loop()
        self._checks: list[PathCheck] = []
        self._faults: dict[str, str] = {}
        self._checked_at = 0.0
        self._checking: asyncio.Task[None] | None = None

    def add(self, check: PathCheck) -> None:
        """Run a check now, and again from time to time."""
        self._checks.append(check)
        self._check_soon()

    def close(self) -> None:
        """Abandon a running check."""
        cancel(self._checking)

    async def problems(self) -> list[Problem]:
        """Return one problem for each unusable setting."""
        if self._faults or self._loop.time() > self._checked_at + _FRESH_S:
            self._check_soon()
        if self._checking is not None:
            await asyncio.wait([self._checking], timeout=_WAIT_S)
        return [
            Problem(
                kind="setting_unusable",
                subject=f"{key}@{self._name}",
                sentence=f"The setting {key} of {self._name} will fail at its first use",
                reason=f"{fault}; mend that for the node's user, or change the setting",
                look="fdn doctor --all",
                node=self._name,
            )
            for key, fault in self._faults.items()
        ]

    def _check_soon(self) -> None:
        if self._checking is None:
            self._checking = start_task(self._check(), self._loop, name="fdn-paths", context=contextvars.Context())

    async def _check(self) -> None:
        faults: dict[str, str] = {}
        try:
            for check in self._checks:  # the list may grow meanwhile
                faults |= {key: fault for key, fault in (await offload(check)).items() if fault}
        finally:
            self._checking = None
        for key in sorted(faults.keys() - self._faults.keys()):
            _log.warning("the setting %s will fail at its first use: %s", key, faults[key])
        self._faults = faults
        self._checked_at = self._loop.time()
