"""`fdn upgrade`: restarts the nodes one at a time, shows how far the upgrade has come, and confirms it."""

import contextlib
import fnmatch
import shlex
import sys
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import click
import msgspec

from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, members_of, send_request
from fdn.cli.context_store import user_folder
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.member_versions import confirmed_version, listed_versions, upgrade_status
from fdn.cli.options import Invocation, cluster_options, duration, stacked
from fdn.cli.output import Column, note, printable
from fdn.errors import Conflict, Error, NotFound
from fdn.runtime.membership.version_gate import version_key
from fdn.services.upgrade.commands.rolling.cluster_health import ClusterHealth
from fdn.services.upgrade.commands.rolling.cluster_observer import ClusterObserver
from fdn.services.upgrade.commands.rolling.restart_command import RestartCommand
from fdn.services.upgrade.commands.rolling.restart_record import RestartRecord, RestartRecordStore
from fdn.services.upgrade.commands.rolling.rolling_restart import RestartLimits, RollingRestart

__all__ = ("command",)


_Command = TypeVar("_Command", bound=Callable[..., Any])
_PLAN = (
    Column("step"),
    Column("node"),
    Column("role"),
    Column("version"),
    Column("waits_for", show=lambda reasons: "; ".join(reasons[:2]) or "-"),
    Column("interrupts", show=lambda names: ", ".join(names) or "-"),
    Column("command", wide=True),
)


def _version(text: str) -> str:
    numbers = text.strip().lstrip("vV").split(".")
    if text and not all(map(str.isdecimal, numbers)):
        raise click.BadParameter("expected a version of fdn, such as 0.7.0")
    # Pad to three numbers, so that `0.7` becomes `0.7.0`. An empty text means that no version is given.
    return text and ".".join(numbers + ["0"] * (3 - len(numbers)))


def _selection_options(command: _Command) -> _Command:
    """Add the options that select the nodes and the restart command, for `plan` and `run`."""
    return stacked(
        command,
        cluster_options,
        click.option("--node", "patterns", multiple=True, metavar="NAME", help="Only this node; `*` is a wildcard."),
        click.option("--stateless", is_flag=True, help="Only the stateless nodes."),
        click.option(
            "--to", type=_version, default="", metavar="VERSION", help="Skip nodes with this fdn, and expect it of all."
        ),
        click.argument("words", metavar="[-- COMMAND...]", nargs=-1, type=click.UNPROCESSED),
        click.pass_obj,
    )


@examples("fdn upgrade plan", "fdn upgrade run -- ssh {host} systemctl restart shop", "fdn upgrade confirm --yes")
@click.group("upgrade")
def command() -> None:
    """Restart the nodes one at a time, and confirm an upgrade."""


@examples("fdn upgrade plan", "fdn upgrade plan --stateless -o wide -- ssh {host} systemctl restart shop")
@command.command("plan")
@_selection_options
def plan(invocation: Invocation, /, patterns: Sequence[str], stateless: bool, to: str, words: Sequence[str]) -> None:
    """Show the order of the restarts, what each would wait for, and what it would interrupt. It changes nothing."""
    with ClusterObserver(invocation) as observer:
        health = observer.health()
        names = _select_nodes(observer, health, patterns, stateless, to)
        steps = _steps(health, observer.client_services(), names, RestartCommand(words) if words else None)
    invocation.emit(steps, *_PLAN)


@examples(
    "fdn upgrade run --yes   # nodes under `fdn run` restart themselves",
    "fdn upgrade run -- ssh {host} systemctl restart shop",
    "fdn upgrade run --resume --ignore service:legacy -- kubectl delete pod {node}",
)
@command.command("run")
@click.option("--resume", is_flag=True, help="Continue the unfinished run.")
@click.option("--again", is_flag=True, help="Give the unfinished run up, and begin anew, as for the way back.")
@click.option(
    "--watch", type=duration, default="10s", metavar="DURATION", help="Time in which nothing may be worse (10s)."
)
@click.option("--grace", type=duration, default="60s", metavar="DURATION", help="Time for the health to recover (60s).")
@click.option(
    "--wait", type=duration, default="5m", metavar="DURATION", help="Limit for safety, command and return, each (5m)."
)
@click.option("--ignore", multiple=True, metavar="ID", help="A regression that does not halt the run: id or kind.")
@click.option("--force", is_flag=True, help="Restart also a node that holds the only copy of consensus in memory.")
@click.option("--yes", is_flag=True, help="Do not ask on a terminal.")
@_selection_options
def run(invocation: Invocation, /, words: Sequence[str], resume: bool, again: bool, **given: Any) -> int:
    """Restart the nodes one at a time, and halt when the cluster gets worse.

    COMMAND installs the version on one node and restarts it. {node} and {host} stand for the node's name and address.
    A single argument is a line for the shell. Without COMMAND, each node restarts itself, as with `fdn restart`.
    The variables UPGRADE_NODE and UPGRADE_HOST hold that name and address. A node that binds port 0 needs a running
    member in its `join`, because the others cannot know its new address.

    Exit status 9 after a halt, and 130 after Ctrl-C. --resume continues in both cases.
    """
    # `given` holds the remaining options by name. `patterns` is `--node`.
    if resume and (again or given["patterns"] or given["stateless"]):
        raise click.UsageError("--resume keeps the nodes of the unfinished run; omit --again, --node and --stateless")
    restart = RestartCommand(words) if words else None
    with ClusterObserver(invocation) as observer:
        store, health = _store(invocation, observer), observer.health()
        record = _record_to_run(_unfinished_run(store, health), observer, health, resume, again, given)
        remaining = [name for name in record.nodes if name not in record.done and name in health.members]
        steps = _steps(health, observer.client_services(), remaining, restart)
        _preflight_check(observer, health, remaining, has_command=restart is not None, force=given["force"])
        for step in steps:
            if step["interrupts"]:
                note(printable(f"warning: the restart of {step['node']} interrupts {', '.join(step['interrupts'])}"))
        if remaining:
            confirm(f"Restart {', '.join(remaining)}, one at a time?", given["yes"] or not sys.stdin.isatty())
        limits = RestartLimits(given["wait"], given["watch"], given["grace"], given["ignore"])
        RollingRestart(observer, store, record, restart, limits).run()
    invocation.emit(_progress(record))
    if record.state == "done":
        return ExitCode.OK
    note("hint: `fdn upgrade run --resume` continues; --ignore ID accepts a regression; --again begins the way back")
    return ExitCode.INTERRUPTED if record.state == "interrupted" else ExitCode.DEGRADED


@examples("fdn upgrade status", "fdn upgrade status --json")
@command.command("status")
@cluster_options
@click.pass_obj
def status(invocation: Invocation, /) -> None:
    """Show which members run which version, and the oldest version that reads their stores.

    The state is `mixed` while versions differ, `unconfirmed` while you can still go back, and then `confirmed`.
    `run` is the progress of the last `fdn upgrade run`.
    """
    with connected(invocation) as client:
        found = upgrade_status(members_of(client))
    # the versions are shown even without a majority
    with contextlib.suppress(Error), ClusterObserver(invocation) as observer:
        if (record := _store(invocation, observer).read()) is not None:
            progress = _progress(record)
            summary = f"{progress['state']}, {len(record.done)} of {len(record.nodes)} nodes done"
            found["run"] = progress if invocation.is_json else "; ".join(filter(None, (summary, record.reason)))
    _emit(invocation, found)


@examples("fdn upgrade confirm", "fdn upgrade confirm --yes --json")
@command.command("confirm")
@cluster_options
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.option("--force", is_flag=True, help="Confirm although a member is dead, and its version is unknown.")
@click.pass_obj
def confirm_upgrade(invocation: Invocation, /, yes: bool, force: bool) -> None:
    """Let the nodes write formats that the former version cannot read. You cannot go back afterwards."""
    with connected(invocation) as client:
        found = upgrade_status(members_of(client))
        if found["state"] == "mixed":
            raise Conflict(
                f"the upgrade cannot be confirmed: {listed_versions(found)}", hint="upgrade every member first"
            )
        if found["state"] == "unconfirmed":
            confirm(f"After the confirmation, fdn {found['confirmed']} cannot read the nodes' data.", yes)
        found |= {"state": "confirmed", "confirmed": send_request(client, "fdn.upgrade.confirm", {"force": force})}
    _emit(invocation, found)


def _store(invocation: Invocation, observer: ClusterObserver) -> RestartRecordStore:
    return RestartRecordStore(observer, user_folder(invocation.env, "XDG_CONFIG_HOME", ".config"))


def _unfinished_run(store: RestartRecordStore, health: ClusterHealth) -> RestartRecord | None:
    """Return the unfinished run, or None.

    Without a majority, the record cannot be read. Only nodes that are down can then restart.

    Raises:
        Conflict: Another command drives the run.
    """
    if any(log.name == "consensus" and log.outage for log in health.logs):
        return None
    found = store.read()
    # `is_driven` means that a command still runs this upgrade.
    if found is not None and found.is_driven:
        raise Conflict(f"process {found.pid} on {found.host} runs an upgrade", hint="see `fdn upgrade status`")
    return found if found is not None and found.state != "done" else None


def _record_to_run(
    unfinished: RestartRecord | None,
    observer: ClusterObserver,
    health: ClusterHealth,
    resume: bool,
    again: bool,
    given: dict[str, Any],
) -> RestartRecord:
    """Return the record to run: the unfinished one with `resume`, or else a new one with the current baseline."""
    if resume:
        if unfinished is None:
            raise NotFound("no unfinished run is known", hint="omit --resume; `fdn upgrade status` shows the last run")
        unfinished.to = given["to"] or unfinished.to
        return unfinished
    if unfinished is not None and not again:
        count = f"{len(unfinished.done)} of {len(unfinished.nodes)} nodes are done"
        raise Conflict(
            f"the last run is unfinished: {unfinished.reason or count}",
            hint="pass --resume to continue it, or --again to begin anew",
        )
    # The node at which the abandoned run has stopped restarts first.
    first = unfinished.current if unfinished is not None and unfinished.current in health.members else ""
    names = _select_nodes(observer, health, given["patterns"], given["stateless"], given["to"], first)
    baseline = msgspec.structs.replace(health.baseline(), client_services=observer.client_services())
    return RestartRecord(names, baseline, to=given["to"])


def _select_nodes(
    observer: ClusterObserver,
    health: ClusterHealth,
    patterns: Sequence[str],
    stateless: bool,
    to: str,
    first: str = "",
) -> list[str]:
    """Return the selected nodes in restart order. A node that is down counts if it is `first`, or named in full."""
    if to and version_key(to) < version_key(confirmed := confirmed_version(observer.with_client(members_of))):
        raise Conflict(f"fdn {to} cannot read stores that are confirmed for {confirmed}", hint="restore a backup")
    patterns = [it.strip() for pattern in patterns for it in pattern.split(",") if it.strip()]
    members = [it for it in health.members.values() if it.is_running or it.name in (first, *patterns)]
    for pattern in patterns:
        if not fnmatch.filter((it.name for it in members), pattern):
            raise NotFound(f'no member is named "{pattern}"', hint="`fdn members` lists them")
    members = [it for it in members if not patterns or any(fnmatch.fnmatch(it.name, each) for each in patterns)]
    if stateless and not (members := [it for it in members if it.role == "stateless" or it.name == first]):
        raise NotFound("no such member is stateless", hint="`fdn members -o wide` shows the roles")
    names = health.restart_order([it.name for it in members if not (it.is_running and to and it.version == to)])
    return sorted(names, key=lambda name: name != first)


def _steps(
    health: ClusterHealth, client_services: dict[str, list[str]], names: Sequence[str], restart: RestartCommand | None
) -> list[dict[str, Any]]:
    return [
        {
            "step": number,
            "node": name,
            "role": (member := health.members[name]).role,
            "version": member.version,
            "waits_for": health.obstacles(name),
            "interrupts": health.interruptions(name, [it for it, nodes in client_services.items() if name in nodes]),
            "command": shlex.join(restart.words_for(member) if restart else ["fdn", "restart", name]),
        }
        for number, name in enumerate(names, 1)
    ]


def _preflight_check(
    observer: ClusterObserver, health: ClusterHealth, names: Sequence[str], *, has_command: bool, force: bool
) -> None:
    """Raise before the first restart if a later one would fail, or would lose data."""
    for name in names:
        if health.would_lose_data(name) and not force:
            raise Conflict(
                f"{name} holds the only copy of consensus, and has no data_dir",
                hint="start another member first, or pass --force to lose its keys, queues and tasks",
            )
        # "way" is the method by which the node would be started again; it is empty without one.
        if not (has_command or observer.request_member(name, "fdn.restart.check", {})["way"]):
            raise Conflict(
                f"{name} cannot restart itself: it does not run under `fdn run`",
                hint="pass your own command: fdn upgrade run -- ssh {host} systemctl restart UNIT",
            )


def _progress(record: RestartRecord) -> dict[str, Any]:
    is_abandoned = record.state == "running" and not record.is_driven
    return {
        "state": "interrupted" if is_abandoned else record.state,
        "done": record.done,
        "left": [name for name in record.nodes if name not in record.done],
        "reason": record.reason,
    }


def _emit(invocation: Invocation, found: dict[str, Any]) -> None:
    invocation.emit(found if invocation.is_json else found | {"versions": listed_versions(found)})
