"""Rejects a retry loop outside the port: a loop that both catches errors and sleeps.

Use `Port.send_request`, `Port.poll` or `fdn.system_requests.retry.with_retries` instead. A loop that repeats no request
may join `STAYING`. The check reads one function at a time. It takes a call for a sleep if its name has the word
`sleep`, `pause` or `back_off`.
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

__all__ = ("STAYING", "retry_loops", "violations")

# Each kind with its reason. An entry is a folder below `fdn/`, or `module:function`.
STAYING: Final = {
    "The one retry loop.": ("system_requests/retry:with_retries",),
    "The lower packages may not import fdn.": ("consensus/", "transports/"),
    "Harnesses wait for other programs, and measure or cause the failures.": ("bench/", "demo/", "soak/", "testing/"),
    "Calls, casts and events keep their own paths and policies.": (
        "calls/caller:call",
        "calls/reply_stream:_wait_first",
        "client/call_attempts:run",
        "client/streams:_read_first",
        "forwarding/call_gateway:_call",
        "client/client_operations:call_encoded",
        "client/client_operations:connect",
        "client/handler_coroutines:_rerun",
        "client/publish_operations:_fetch_stream_subjects",
        "client/publish_operations:_send_until_acknowledged",
        "events/delivery/transmitter:_send_when_ready",
        "registry/resilience/resilient_caller:_with_retries",
        "services/federation/event_forwarder:_run",
    ),
    "These run a user's handler again, or restart a process or a task, after any exception.": (
        "handlers/handler_retries:run",
        "hosting/processes/node_supervisor:_supervise_worker",
        "services/config/part:_supervise",
        "workers/pool:_start_for_calls",
    ),
    "These wait for the operating system, whose errors are no `fdn.Error`.": (
        "bridge/tunnels/tunnel_end:_accept",
        "coordination/founding/bootstrap_driver:_resolve_join",
        "hosting/drain_barrier:wait",
        "hosting/restarts:feed",
        "runtime/parts/part_host:_imported",
    ),
    "These locate a holder or a replica: each answer or failure chooses the next node.": (
        "blobs/download:_request",
        "coordination/leaderless/registers:_send_with_retries",
        "services/actors/actor_host:_route",
    ),
    "Commands observe a cluster until it reaches a state, or run a user's command again and again.": (
        "cli/claim_commands:run_held",
        "cli/leave:_await_end",
        "cli/watch_loop:watch_rows",
        "services/upgrade/commands/restart:command",
        "services/upgrade/commands/rolling/rolling_restart:_verify_health",
        "services/upgrade/commands/rolling/rolling_restart:_poll_until",
    ),
    "Reconcilers derive each step from the present state, and go on after a success too.": (
        "bridge/bridge_end:run_until_stopped",
        "coordination/key_value/metadata_store:follow",
        "coordination/leaderless/registers:_hand_over",
        "coordination/leaderless/replica_rollback:_catch_up",
        "coordination/raft_group/departure:give_up_vote",
        "services/config/part:_keep_encrypted",
        "services/config/rollout:run",
        "services/config/upkeep:end_drift_repairs",
        "services/config/upkeep:seal_new_secrets",
        "services/log/catalog:propose_forever",
        "services/log/catalog_follower:run",
        "services/partitions/tenant_host:_resume",
        "services/partitions/controller:create",
        "services/partitions/controller:run",
        "services/streams/admin:declare_own",
        "services/supervision/child_host:_reconcile",
        "services/tasks/worker/task_runner:_pull_all",
    ),
    "Periodic rounds and heartbeats skip a failed round.": (
        "forwarding/client_workers:_probe",
        "client/unclosed_clients:close_dropped",
        "services/streams/consumers/holdups:watch",
        "coordination/key_value/read_replica:_run",
        "coordination/key_value/idle_watches:_poll",
        "discovery/discovery_loop:_poll",
        "services/alerts/notifier:_loop",
        "services/backup/backup_export:_keep_alive",
        "services/backup/backup_schedule:_send_heartbeats",
        "services/capacity/part:_export",
        "services/dashboard/feeds:_run",
        "services/federation/federation_link:_poll_loop",
        "services/federation/stream_forwarder:_run",
        "services/healing/part:_heal",
        "services/log/replica_driver:_sweep_forever",
        "services/metrics/part:_keep_history",
        "services/tasks/worker/deadlocks:watch",
        "services/traces/part:_keep_forever",
        "services/tuning/tuner:run",
    ),
}

_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)


def retry_loops(source: str) -> Iterator[tuple[str, int]]:
    """Yield the function and the line of each loop that catches and sleeps."""
    for function in (it for it in ast.walk(ast.parse(source)) if isinstance(it, _FUNCTIONS)):
        for loop in (it for it in _own_nodes(function) if isinstance(it, ast.While | ast.For | ast.AsyncFor)):
            nodes = list(_own_nodes(loop))
            if any(map(_catches, nodes)) and any(map(_sleeps, nodes)):
                yield function.name, loop.lineno
                break


def violations(package: Path) -> Iterator[str]:
    """Yield a line for each retry loop of the package that `STAYING` lacks."""
    staying = {entry for entries in STAYING.values() for entry in entries}
    for file in sorted(package.rglob("*.py")):
        module = file.relative_to(package).with_suffix("")
        source = file.read_text(encoding="utf-8")
        if f"{module.parts[0]}/" not in staying and any(it in source for it in ("sleep", "pause", "back_off")):
            for function, line in retry_loops(source):
                if f"{module}:{function}" not in staying:
                    yield f"{file}:{line}: {function} has a retry loop of its own"


def _own_nodes(parent: ast.AST) -> Iterator[ast.AST]:
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, _FUNCTIONS):
            yield node
            yield from _own_nodes(node)


def _called(node: ast.AST) -> str:
    return getattr(node.func, "attr", getattr(node.func, "id", "")) if isinstance(node, ast.Call) else ""


def _catches(node: ast.AST) -> bool:
    """A handler that always raises only translates an error."""
    if isinstance(node, ast.ExceptHandler):
        return not isinstance(node.body[-1], ast.Raise) or any(isinstance(it, ast.Continue) for it in ast.walk(node))
    return _called(node) == "suppress"


def _sleeps(node: ast.AST) -> bool:
    return not {"sleep", "pause"}.isdisjoint(_called(node).split("_")) or "back_off" in _called(node)


if __name__ == "__main__":
    if found := list(violations(Path("fdn"))):
        sys.exit("\n".join([*found, "Use the port or fdn.system_requests.retry.with_retries; see CONTRIBUTING.md."]))
