"""The node's side of `fdn doctor --all`: examines this machine, and gathers the findings of all members."""

import asyncio
import contextlib
import hashlib
import importlib
import os
import platform
import shutil
from typing import Any, Final

import msgspec

from fdn import __version__
from fdn.errors import Error
from fdn.keys.sealed_secrets import MASK
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.diagnostics.log_ring import LOG_RING
from fdn.runtime.membership.view import Member
from fdn.runtime.parts.part import Part
from fdn.services.doctor.bundle_redaction import journal_row, log_row
from fdn.services.doctor.paths import black_holes
from fdn.services.doctor.requests import ClusterCheckup, ExamineCluster, ExamineNode, KeyCheckup, NodeCheckup
from fdn.services.metrics.process import process_readings
from fdn.settings import Settings
from fdn.settings.node import setting_fields, value_of
from fdn.settings.path_checks import exposed_mode
from fdn.transports.offload import offload

__all__ = ("DoctorPart",)

_PATHS_S: Final = 2.0  # within the default timeout of `fdn doctor --all`
_HISTORY_MAX: Final = 200  # log lines, and journal entries


class DoctorPart(Part):
    """Loaded by the first request. It has no task and stores nothing."""

    @responds_to(ExamineNode)
    async def _examine(self, request: ExamineNode) -> NodeCheckup:
        kernel = self.kernel
        raft_status = kernel.control.view().members[kernel.identity.node].raft_status
        role = "stateless" if kernel.settings.stateless else raft_status.role if raft_status else ""
        found = await offload(_read_machine, kernel.settings)
        history = self._history() if request.with_history else {}
        return msgspec.structs.replace(
            found, role=role, keys=self._keys(), history=history, black_holes=await self._black_holes()
        )

    async def _black_holes(self) -> tuple[str, ...]:
        members = self.kernel.control.last_view.members.values()
        endpoints = [
            it.endpoints.get("coordination", "") for it in members if it.neighbour and it.reachable and not it.me
        ]
        with contextlib.suppress(TimeoutError):
            return tuple(await asyncio.wait_for(black_holes(endpoints), _PATHS_S))
        return ()

    @responds_to(ExamineCluster)
    async def _examine_all(self, request: ExamineCluster) -> ClusterCheckup:
        """Gather all members' findings, and bound each member's clock offset by the round trip of one request."""
        wall, clocks = self.kernel.wall, dict[str, tuple[float, float]]()

        def read_clock(_: None, member: Member, info: Any) -> None:
            if isinstance(info, dict) and isinstance(theirs := info.get("time"), float):
                clocks[member.name] = theirs - wall(), theirs - sent_at

        sent_at = wall()
        await self.ask_all("fdn.node.info", merge=read_clock, timeout_s=request.timeout_s / 3)
        gathered = await self.ask_all(ExamineNode(request.with_history), timeout_s=request.timeout_s * 2 / 3)
        nodes, missing = {}, {name: str(why.reason) for name, why in gathered.missing.items() if why.reason != "left"}
        for name, reply in gathered.answers.items():
            try:
                nodes[name] = ExamineNode().read_reply(reply)
            except Error:
                missing[name] = "failed"
        return ClusterCheckup(nodes, clocks, missing)

    def _keys(self) -> KeyCheckup | None:
        if self.kernel.access is None:
            return None
        keyring = self.kernel.access.keyring
        authorized = keyring.authorized
        digest = hashlib.sha256("\n".join(sorted(authorized.lines)).encode()).hexdigest()[:12]
        own = authorized.owner(keyring.public)
        return KeyCheckup(authorized.revision, digest, own.until if own else "")

    def _history(self) -> dict[str, list[dict[str, Any]]]:
        kernel = self.kernel
        names = {text for it in kernel.control.view().members.values() for text in (it.name, it.node)}
        lines = [it for it in list(LOG_RING.lines) if it.logger.partition(".")[0] == "fdn" and it.template]
        return {
            "logs": [log_row(line, names) for line in lines[-_HISTORY_MAX:]],
            "journal": [journal_row(entry) for entry in kernel.journal.entries()[-_HISTORY_MAX:]],
        }


def _read_machine(settings: Settings) -> NodeCheckup:
    """Read this machine's versions, resource figures and changed settings. This blocks, so run it on a thread."""
    readings = {
        name.removeprefix("fdn_"): float(value)
        for name, each in process_readings(settings.data_dir).items()
        if isinstance(value := each.series[()], int | float)
    }
    mode = None
    with contextlib.suppress(OSError):
        readings["shared_memory_free_bytes"] = shutil.disk_usage("/dev/shm").free
    with contextlib.suppress(OSError):
        mode = exposed_mode(os.stat(settings.data_dir))
    versions = {"fdn": __version__, "Python": platform.python_version()}
    # Imported by name: only the transport may depend on zmq, and a Python may lack sqlite3.
    with contextlib.suppress(ImportError):
        versions["libzmq"] = importlib.import_module("zmq").zmq_version()
        versions["SQLite"] = importlib.import_module("sqlite3").sqlite_version
    return NodeCheckup(versions, readings, _changed_settings(settings), data_mode=mode)


def _changed_settings(settings: Settings) -> dict[str, Any]:
    """Return the settings that differ from their defaults. Free text is masked, because it may be secret."""
    defaults, changed = Settings(), {}
    for key, field in setting_fields():
        if (value := value_of(settings, key)) != value_of(defaults, key):
            is_plain = isinstance(value, int | float) or value in field.metadata.get("choices", ())
            changed[key] = value if is_plain else MASK
    # `pace` is the preset in effect
    return changed | {"preset": settings.pace}
