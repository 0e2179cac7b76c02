"""`fdn raft`: shows and changes the voters, learners and leader of the cluster's Raft group."""

import time
from pathlib import Path
from typing import Any, Final

import click

from fdn.cli.completers import complete_members
from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, find_member, member_client, members_of, node_client, send_request
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options, output_options
from fdn.cli.output import Column, note
from fdn.cli.watch_loop import retry_conflicts
from fdn.errors import Conflict, Error, NotFound

__all__ = ("command",)

_PEERS: Final = (
    Column("name"),
    Column("role"),
    Column("match_index", "HOLDS UP TO"),
    Column("behind"),
    Column("state"),
    Column("contact_ms", "HEARD", show=lambda ms: f"{ms} ms ago"),
    Column("node", "NODE ID", wide=True),
)
_HISTORY: Final = (
    Column("age_ms", "AGO", show=lambda ms: f"{ms / 1000:.1f} s"),
    Column("role"),
    Column("term"),
    Column("leader"),
    Column("cause"),
    Column("by"),
    Column("detail", show=lambda detail: detail or "-"),
)
_SURVEY: Final = (
    Column("name"),
    Column("last_term"),
    Column("last_index"),
    Column("voters"),
    Column("chosen"),
    Column("written_at", "DATA UP TO"),
)
_VERIFY_ATTEMPTS: Final = 40  # attempts of `verify` to find all members at one index despite concurrent writes
_VERIFY_BACKOFF_S: Final = 0.05
_node = click.argument("node", shell_complete=complete_members)


@examples("fdn raft status", "fdn raft status --explain", "fdn raft peers", "fdn raft verify")
@click.group("raft")
def command() -> None:
    """Inspect and manage consensus: leader, voters and learners."""


@examples("fdn raft status", "fdn raft status n2 --explain", "fdn raft status --json")
@command.command("status")
@cluster_options
@click.option("--explain", is_flag=True, help="Show each change of role or leader, and its cause.")
@click.argument("node", required=False, shell_complete=complete_members)
@click.pass_obj
def status(invocation: Invocation, /, explain: bool, node: str | None) -> None:
    """Show the Raft state of the node that answers, or of the member named NODE."""
    with node_client(invocation, node) as client:
        report = send_request(client, "fdn.raft.status")
        names = {member["node"]: member["name"] for member in members_of(client)}
    history = report.pop("history", [])
    if invocation.is_json:
        invocation.emit(report | {"history": history})
        return
    for key in ("voters", "learners"):
        report[key] = [names.get(each, each) for each in report.get(key, ())]
    report["leader"] = names.get(report["leader"], report["leader"])
    # `missing` is a text that says why consensus is unavailable.
    report["missing"] = report["missing"] or "nobody"
    if explain:
        note(f"{report['name']} is {report['role']}; led by {report['leader'] or 'nobody'}")
        invocation.emit(history, *_HISTORY)
    else:
        invocation.emit(report)


@examples("fdn raft peers", "fdn raft peers --json")
@command.command("peers")
@cluster_options
@click.pass_obj
def peers(invocation: Invocation, /) -> None:
    """List the voters and learners, as the leader sees them."""
    with connected(invocation) as client:
        invocation.emit(send_request(client, "fdn.raft.peers"), *_PEERS)


@examples("fdn raft transfer", "fdn raft transfer n2")
@command.command("transfer")
@cluster_options
@click.argument("node", required=False, shell_complete=complete_members)
@click.pass_obj
def transfer(invocation: Invocation, /, node: str | None) -> None:
    """Hand leadership over to NODE, or to the voter that is furthest along."""
    with connected(invocation) as client:
        members = members_of(client)
        target = None if node is None else find_member(members, node)["node"]
        leader = send_request(client, "fdn.raft.transfer", {"target": target})["leader"]
    invocation.emit({"leader": next((it["name"] for it in members if it["node"] == leader), leader), "node": leader})


@examples("fdn raft snapshot", "fdn raft snapshot n2")
@command.command("snapshot")
@cluster_options
@click.argument("node", required=False, shell_complete=complete_members)
@click.pass_obj
def snapshot(invocation: Invocation, /, node: str | None) -> None:
    """Make a member take a snapshot now, and drop the log entries before it."""
    with node_client(invocation, node) as client:
        invocation.emit({"name": client.node["name"], **send_request(client, "fdn.raft.snapshot")})


@examples("fdn raft verify", "fdn raft verify --json")
@command.command("verify")
@cluster_options
@click.pass_obj
def verify(invocation: Invocation, /) -> int:
    """Compare the state of all members that hold the log, by digest. Exit status 9 if they differ."""
    with connected(invocation) as client:
        members = members_of(client)
        replicas = [find_member(members, peer["node"]) for peer in send_request(client, "fdn.raft.peers")]
        rows: list[dict[str, Any]] = []
        for _ in range(_VERIFY_ATTEMPTS):
            rows = [_digest(client, replica) for replica in replicas if replica["status"] == "alive"]
            if len({row["index"] for row in rows}) == 1:
                break
            time.sleep(_VERIFY_BACKOFF_S)
        else:
            raise Conflict("the members were never at the same index", hint="try again when there are fewer writes")
    invocation.emit(rows)
    return ExitCode.OK if len({row["digest"] for row in rows}) == 1 else ExitCode.DEGRADED


@examples("fdn raft add-voter n4")
@command.command("add-voter")
@cluster_options
@_node
@click.pass_obj
def add_voter(invocation: Invocation, /, node: str) -> None:
    """Let NODE vote, once it has caught up."""
    with connected(invocation) as client:
        member = find_member(members_of(client), node)
        with member_client(client, member) as newcomer:
            # `fdn.raft.aside` excludes a member from the log replicas (True), or admits it again (False).
            send_request(newcomer, "fdn.raft.aside", False)
        invocation.emit(_change_membership(client, add=member["node"]))


@examples("fdn raft remove n4 --yes")
@command.command("remove")
@cluster_options
@click.option("--yes", is_flag=True, help="Do not ask.")
@_node
@click.pass_obj
def remove(invocation: Invocation, /, node: str, yes: bool) -> None:
    """Remove NODE from the consensus group. While NODE runs, only `add-voter` adds it again."""
    with connected(invocation) as client:
        member = find_member(members_of(client), node)
        confirm(f"Remove {member['name']} from the consensus group?", yes)
        if member["status"] == "alive":
            with member_client(client, member) as leaving:
                # Exclude the member from the log replicas first, so that it is not added again automatically.
                send_request(leaving, "fdn.raft.aside", True)
        invocation.emit(_change_membership(client, remove=member["node"]))


@examples(
    "fdn raft recover /var/lib/fdn/n1 /var/lib/fdn/n2 --dry-run",
    "fdn raft recover /var/lib/fdn/n1 --yes",
    "fdn raft recover /var/lib/fdn/n4 --into 0094d1a7e35c02be --yes",
)
@command.command("recover")
@output_options
@click.option("--dry-run", is_flag=True, help="Only show each directory's log, and which one would be chosen.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.option("--skip-sequences", is_flag=True, hidden=True, expose_value=False)  # sequences always skip
@click.option("--into", metavar="CLUSTER_ID", help="Let the directories join a cluster that is recovered already.")
@click.argument("folders", nargs=-1, required=True, metavar="DATA_DIR...", type=click.Path(path_type=Path))
@click.pass_obj
def recover(
    invocation: Invocation,
    /,
    folders: tuple[Path, ...],
    dry_run: bool,
    yes: bool,
    into: str | None,
) -> int:
    """Rebuild consensus from the longest surviving log, after the permanent loss of a majority.

    Stop all nodes first, and pass the data directories of all survivors. Copy the directories, which is
    the only way back. Start the chosen node first: it founds a new cluster. Join the other nodes to it with their
    directories, which keep their streams. For a directory on another machine, run the command there with --into.
    Then run `fdn stream recover '*'`, and
    `fdn partition recover` for tasks and actors. Writes that only the lost voters stored are lost.
    Sequences and fencing tokens skip ahead to 16 digits, so that none repeats.
    """
    from fdn.coordination.raft_group.recovery import SurvivingLogs, follow_recovery, recover_from

    if into is not None:
        invocation.emit([_join_recovered(folder, into.strip().lower(), dry_run, yes) for folder in folders])
        return ExitCode.OK
    with SurvivingLogs(folders) as survivors:
        rows = survivors.survey()
        if rows and (reach := survivors.describe_newest()):
            note(reach)
        if survivors.best is None:
            note(survivors.why_none)
        elif not dry_run:
            others = survivors.others()
            confirm(f"Rebuild the cluster from the log of {survivors.best.identity.name}?", yes)
            cluster_id = recover_from(survivors.best)
            note(f"recovered as cluster {cluster_id}: start {survivors.best.identity.name} first")
            for identity in others:
                follow_recovery(identity, cluster_id)
                note(f"then start {identity.name} with its data_dir, and let it join")
            note(f"keep every other data_dir, and run on it: `fdn raft recover DIR --into {cluster_id}`")
            note("that includes the data_dir of each stateless worker that has one")
            note("when all survivors run, continue the streams: `fdn stream recover '*'`")
            note("and continue the tasks and actors: `fdn partition recover`")
    invocation.emit(rows, *_SURVEY)
    return ExitCode.OK if survivors.best is not None else ExitCode.DEGRADED


def _join_recovered(folder: Path, cluster_id: str, dry_run: bool, yes: bool) -> dict[str, str]:
    """Prepare one data directory to join the recovered cluster `cluster_id`, and return its identity."""
    from fdn.coordination.raft_group.recovery import follow_recovery
    from fdn.runtime.membership.identity import open_identity

    identity = open_identity(str(folder))
    try:
        if not dry_run:
            confirm(f"Set the log of {identity.name} aside, so that it can join cluster {cluster_id}?", yes)
            follow_recovery(identity, cluster_id)
        return {"name": identity.name, "node": identity.node, "cluster_id": identity.cluster_id}
    finally:
        identity.release()


def _digest(client: Any, replica: dict[str, Any]) -> dict[str, Any]:
    with member_client(client, replica) as one:
        return {"name": replica["name"], **send_request(one, "fdn.raft.digest")}


def _change_membership(client: Any, **what: str) -> dict[str, Any]:
    """Commit a change of the Raft membership, and return the names of the resulting voters and learners."""
    names = {member["node"]: member["name"] for member in members_of(client)}
    conflicts: list[Error] = []
    try:
        # The autopilot reacts to `fdn.raft.aside` too, and Raft runs one change at a time.
        after = retry_conflicts(lambda: send_request(client, "fdn.raft.change", what), client.timeout, conflicts.append)
    except NotFound:
        if not conflicts:
            raise
        replicas = send_request(client, "fdn.raft.peers")  # the other change has removed the member
        after = {
            "voters": [it["node"] for it in replicas if it["role"] != "learner"],
            "learners": [it["node"] for it in replicas if it["role"] == "learner"],
        }
    return {key: [names.get(node, node) for node in after[key]] for key in ("voters", "learners")}
