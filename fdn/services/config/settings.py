"""The `config` section of the settings."""

from dataclasses import dataclass
from typing import ClassVar

from fdn.settings.fields import Seconds, duration, within

__all__ = ("ConfigSettings",)


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfigSettings:
    """`config`: limits and thresholds of the live configuration."""

    KEY: ClassVar[str] = "config"

    # The TOML file whose `[config.SECTION]` tables form the file layer. Empty uses the files of the node's settings.
    values_file: str = ""

    # Seconds that each node has to check a release. A slower node is reported as silent, and checks it later.
    check_timeout_s: Seconds = duration(1.0, 0.05, 60.0)

    # Seconds that a starting node waits for the current release. It then serves with the last release that it knows.
    start_timeout_s: Seconds = duration(2.0, 0.0, 3600.0)

    # Releases kept for history and rollback. Set one value on all nodes.
    releases_max: int = within(200, 2, 10_000)

    # Encoded bytes of a release's values with their reasons. Overrides and unmerged edits share a second such limit.
    release_bytes_max: int = within(128 * 1024, 1024, 160 * 1024)

    # Seconds for which an ended override is offered for keeping. At `release_bytes_max`, the oldest offers end sooner.
    offer_s: Seconds = duration(7 * 86400.0, 0.0, 365 * 86400.0)

    # The increase in the share of failed calls that a trial must detect.
    worse_errors: float = within(0.05, 0.0001, 1.0)

    # The factor on the p99 latency that a trial must detect.
    worse_p99: float = within(2.0, 1.05, 1000.0)

    # Seconds by which the p99 latency must also grow to count as worse.
    worse_p99_min_s: Seconds = duration(0.001, 0.0, 3600.0)

    # Seconds for which a node compares its service with instances of another version. 0 turns the comparison off.
    deployment_watch_s: Seconds = duration(600.0, 0.0, 86400.0)

    # Seconds without a read after which `fdn config drift` lists a path as unread.
    unread_s: Seconds = duration(60 * 86400.0, 0.0, 3650 * 86400.0)
