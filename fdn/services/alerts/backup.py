"""The item `alerts` of a backup: open alerts, silences and their history, and a copy of the rules.

Rules are settings of a node, so a restore cannot put them in force. It names the rules that this cluster lacks.
"""

from collections.abc import AsyncIterator

from fdn.coordination.backup import MetadataBackup
from fdn.errors import ConfigError
from fdn.runtime.parts.backup_hooks import BackupRecord
from fdn.transports.offload import offload
from fdn.values.text_files import read_text

__all__ = ("AlertsBackup",)


class AlertsBackup(MetadataBackup):
    """Adds one record of the kind `rules`. `ConsensusBackup` exports the alerts' metadata records.

    That record has one entry for each rule, pattern and rules file. The entry's key is the name of the setting:
    `rules`, `patterns` or `rules_file`.
    """

    async def copy(self) -> AsyncIterator[BackupRecord]:
        if rules := await self._rules():
            yield BackupRecord(self.part, self.part, "rules", [(key, it.encode()) for key, it in rules], len(rules))

    def is_data(self, record: BackupRecord) -> bool:
        return False  # even an empty cluster has rules and alerts

    async def restore(self, record: BackupRecord) -> None:
        if record.kind != "rules":
            await super().restore(record)
            return
        present = await self._rules()
        for key, text in ((key, (value or b"").decode(errors="replace")) for key, value in record.rows):
            if (key, text) not in present:
                self.run.notes.append(f"no node has this in alerts.{key}; add it to the settings: {text}")

    async def handle_request(self, verb: str, payload: object) -> list[tuple[str, str]]:
        """Return this node's rules as (setting name, text) pairs. An unreadable rules file becomes a comment."""
        settings = self.kernel.settings.section(self.part)
        rules = [(key, text) for key in ("rules", "patterns") for text in getattr(settings, key)]
        if settings.rules_file:
            try:
                rules.append(("rules_file", await offload(lambda: read_text(settings.rules_file))))
            except ConfigError as error:
                rules.append(("rules_file", f"# {error.message}"))
        return rules

    async def _rules(self) -> list[tuple[str, str]]:
        """Return the distinct rules of all members that reply."""
        return sorted({(key, text) for rules in await self.ask_all("rules") for key, text in rules})
