"""The `alerts` section of the settings."""

from dataclasses import dataclass
from typing import ClassVar, Final

from fdn.errors import ConfigError
from fdn.settings.fields import Seconds, duration, one_of, within

__all__ = ("BUILTIN", "KINDS", "AlertSettings")

# No rule may have one of these names.
BUILTIN: Final = ("error_budget", "instance_worse", "node_gone", "service_gone", "resource_full", "consensus")

# The kinds of problems that `docs/reference/problems.md` lists. A test holds both lists equal.
KINDS: Final = (
    *BUILTIN,
    *("service_slow", "service_impaired", "service_missing", "retry_storm", "traffic_stopped", "hot_key"),
    *("node_unwell", "partition", "crash_loop", "restart_loop", "node_flapping", "loop_stalls", "leader_changes"),
    *("backlog_filling", "link_degrading", "port_unreachable", "handler_stuck", "subscriber_slow"),
    *("group_behind", "group_without_consumer", "dead_letters"),
    *("subscription_stopped", "subscription_waiting", "subscription_starting"),
    *("stream_copies", "stream_majority", "store_damaged", "store_hanging", "store_full", "rule_refused"),
    "stream_limit_differs",
    *("store_rolled_back", "stream_diverged", "stream_rolled_back", "consensus_diverged", "consensus_rolled_back"),
    *("partition_copies", "partition_majority", "partition_stuck", "partition_diverged", "partition_rolled_back"),
    *("task_backlog", "task_failures", "task_without_node", "task_node_refused", "thread_blocked"),
    *("clock_wrong", "gil_held", "node_denied", "node_full", "store_slow"),
    *("task_paused", "task_schedule_late", "task_run_long", "task_crashes", "task_deadlock", "task_misfit"),
    *("task_options_differ", "task_schedule_failed"),
    *("workflow_parked", "workflow_retrying", "workflow_history", "workflow_undo_skipped"),
    *("workflow_signal", "code_warning"),
    *("outbox_backlog", "outbox_refused", "outbox_unreadable", "outbox_without_relay"),
    *("model_load_failed", "model_load_slow", "model_run_slow", "model_fallback"),
    *("node_frozen", "config_drift", "healing_stopped", "healing_action", "worker_start_failed"),
    *("gateway_tokens", "backup_failed", "backup_old", "backup_dir_vanished", "restore_unfinished"),
    *("output_failing", "alert_settings_differ", "config_halted", "config_misfit", "setting_unusable"),
    *("restart_storm", "tree_failed", "child_without_node", "child_not_stopped", "child_loses_nodes"),
    *("actor_mailbox_full", "actor_state_full", "actor_state_unreadable", "actor_node_full", "actor_alarm_failing"),
    *("consensus_full", "keys_ignored", "key_expiring"),
    *("queue_backlog", "queue_failed_items", "lock_held", "timer_failing", "events_dropped", "subscription_failing"),
)
# Stored settings outlive the kinds that they list.
_RETIRED: Final = ("actor_state_inexact", "actor_state_undeclared", "task_name_conflict", "workflow_timer")


@dataclass(frozen=True, slots=True, kw_only=True)
class AlertSettings:
    """`alerts`: what raises an alert, and where it is sent. Give the same section to every node that may notify."""

    KEY: ClassVar[str] = "alerts"

    # Whether this node may be the notifier. "auto" means yes if an output, a rule or a pattern is set.
    notify: str = one_of("auto", "always", "never")

    # URL that receives each notification as a JSON POST.
    webhook: str = ""

    # Whether the webhook gets what fires together as one message. "auto" means yes for the hosts of Slack and Discord.
    webhook_group: str = one_of("auto", "always", "never")

    # Base URL of a Prometheus Alertmanager. Separate the URLs of a highly available group with commas.
    alertmanager: str = ""

    # Command that receives each notification as JSON on standard input. It runs without a shell, as the node's user.
    command: str = ""

    # Kinds of problems that raise an alert. A list with all six default kinds stands for all but "partition".
    builtin: tuple[str, ...] = BUILTIN

    # Kinds of problems that never raise an alert. The list of problems always has all kinds.
    quiet: tuple[str, ...] = ()

    # Kinds of problems that raise an alert also at the level `notice`, such as "traffic_stopped".
    notices: tuple[str, ...] = ()

    # Rules over metrics, each written as "name: METRIC > VALUE for DURATION".
    rules: tuple[str, ...] = ()

    # Patterns over events, each written as "name: SENTENCE".
    patterns: tuple[str, ...] = ()

    # TOML file with further `[rules]` and `[patterns]`. The node reads it at its start.
    rules_file: str = ""

    # Share of a service's calls that should succeed. The remainder is the error budget.
    objective: float = within(0.99, 0.5, 0.999999)

    # Resident memory at which this node counts as full. 0 uses the limits of the container and the machine.
    memory_bytes_max: int = within(0, 0, 2**50)

    # Seconds between two evaluations. Each evaluation sends one request to every member.
    interval_s: Seconds = duration(10.0, 0.1, 60.0)

    # Seconds that a node, a service or the majority must be gone before the alert fires.
    gone_s: Seconds = duration(10.0, 0.0, 86400.0)

    # Seconds that a service or an instance must be slow, or a backlog must grow, before the alert fires.
    worse_s: Seconds = duration(60.0, 0.0, 86400.0)

    # Seconds that a condition must be absent before its alert resolves. Higher merges a flapping fault into one alert.
    resolve_s: Seconds = duration(60.0, 0.0, 86400.0)

    # Seconds for which one match of a pattern keeps its alert firing.
    match_s: Seconds = duration(300.0, 1.0, 86400.0)

    # Seconds after which an alert in the state `unknown` expires.
    unknown_s: Seconds = duration(7 * 86400.0, 1.0, 365 * 86400.0)

    # Seconds for which a request starts evaluation in a cluster that has no notifier.
    watch_s: Seconds = duration(900.0, 1.0, 365 * 86400.0)

    # Time limit of one delivery, in seconds.
    output_timeout_s: Seconds = duration(5.0, 0.1, 60.0)

    # Seconds for which a failed delivery is repeated at each evaluation.
    retry_s: Seconds = duration(3600.0, 1.0, 7 * 86400.0)

    # Open alerts, and silences. Rules and patterns may take half. The alert `overflow` counts the rest.
    alerts_max: int = within(200, 2, 400)

    # Entries in `fdn alerts history`.
    history_max: int = within(500, 1, 2000)

    # Events that the open windows of one pattern may remember.
    pattern_state_max: int = within(100_000, 1, 10_000_000)

    def __post_init__(self) -> None:
        for field in ("builtin", "notices", "quiet"):
            names, key = getattr(self, field), f"alerts.{field}"  # the types are checked later
            if isinstance(names, list | tuple) and (unknown := [it for it in names if it not in KINDS + _RETIRED]):
                hint = f"there are {', '.join(KINDS)}"
                raise ConfigError(f"{key} names the unknown alert {unknown[0]!r}", hint=hint, key=key)

    def alerts_for(self, kind: str, level: str) -> bool:
        """Return whether a problem of this kind and level raises an alert."""
        # A partition must be named, because each of its unreachable nodes raises an alert already.
        is_implied = kind != "partition" and set(BUILTIN) <= set(self.builtin)
        is_selected = level != "notice" and (kind in self.builtin or is_implied)
        return kind not in self.quiet and (is_selected or kind in self.notices)

    def path_faults(self) -> dict[str, str]:
        """Return, by setting, why the program of `command` cannot run; empty if it can. This call blocks."""
        import shlex
        import shutil

        try:
            missing = [it for it in shlex.split(self.command)[:1] if shutil.which(it) is None]
        except ValueError:  # the node reports this error when it starts
            missing = []
        return {"alerts.command": f"{missing[0]} is no executable program" if missing else ""}

    @property
    def may_notify(self) -> bool:
        """Whether this node competes for the notifier's lease."""
        given = self.webhook, self.alertmanager, self.command, self.rules, self.patterns, self.rules_file
        return self.notify == "always" or (self.notify == "auto" and any(given))
