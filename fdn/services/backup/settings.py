"""The `backup` section of the settings."""

import re
from dataclasses import dataclass

from fdn.errors import ConfigError
from fdn.settings.fields import Seconds, duration, within
from fdn.settings.path_checks import folder_fault

__all__ = ("BackupSettings",)

_YEAR_S = 366 * 86_400.0
_SCHEME = re.compile(r"(?:^|/)([a-z][a-z0-9+.-]+:)/", re.IGNORECASE)


@dataclass(frozen=True)
class BackupSettings:
    """`backup`: scheduled backups. Give the same section to several nodes; one of them makes each backup."""

    KEY = "backup"

    # Directory for scheduled backups. Empty means that this node makes none.
    dir: str = ""
    # Time between two scheduled backups. 0 means one day, unless `cron` is set.
    every_s: Seconds = duration(0.0, 0.0, _YEAR_S)
    # Times of the scheduled backups, as a cron expression such as "0 3 * * *".
    cron: str = ""
    # Time zone of `cron`.
    timezone: str = "UTC"
    # Number of this cluster's scheduled backups that stay in `dir`.
    keep: int = within(7, 1, 100_000)
    # File with the passphrase that encrypts scheduled backups. Empty means no encryption.
    passphrase_file: str = ""
    # Age of the last backup that is a problem. 0 means two missed backups with a schedule, and no limit without one.
    age_max_s: Seconds = duration(0.0, 0.0, _YEAR_S)
    # Number of backups and restores that one node leads at a time.
    runs_max: int = within(4, 1, 64)
    # Time for which a backup or restore waits for a target or a command that has stalled.
    stall_max_s: Seconds = duration(1800.0, 1.0, _YEAR_S)

    def __post_init__(self) -> None:
        if self.every_s and self.cron:
            raise ConfigError("backup.every_s and backup.cron are both set", hint="remove one", key="backup.cron")
        if (self.every_s or self.cron) and not self.dir:
            raise ConfigError("scheduled backups need backup.dir", hint="name a directory", key="backup.dir")
        if self.cron:
            from fdn.runtime.clocks.cron import Cron

            Cron(str(self.cron), str(self.timezone), is_stored=True)  # the types are checked later

    def path_faults(self) -> dict[str, str]:
        """Return why the folder or the passphrase file is unusable, by setting. This does blocking file I/O."""
        from fdn.services.backup.file_format import passphrase_fault

        return {
            "backup.dir": self.dir and (_url_fault(self.dir) or folder_fault(self.dir)),
            "backup.passphrase_file": self.dir and self.passphrase_file and passphrase_fault(self.passphrase_file),
        }


def _url_fault(folder: str) -> str:
    """Return why a URL is no place for backups; empty for a path."""
    # The node has made the path absolute, which turns `s3://bucket` into `/working/directory/s3:/bucket`.
    if (scheme := _SCHEME.search(str(folder))) is None:
        return ""
    return f'it is a URL, so backups go to the local folder "{scheme[1]}"'
