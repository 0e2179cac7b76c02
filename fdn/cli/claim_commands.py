"""What the commands of locks, semaphores, elections, barriers and queues have in common."""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from fdn.cli.confirmation import confirm
from fdn.cli.connection import ask, connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, duration, output_options, target_options
from fdn.cli.output import Column, note
from fdn.coordination.lease import LeaseState
from fdn.errors import Conflict, NotFound
from fdn.processes import leash
from fdn.units import format_duration

if TYPE_CHECKING:
    from fdn.sync.claims import ClientClaim

__all__ = ("add_ls", "break_line", "claim_options", "run_held", "runs", "time_limit")

_SHARE: Final = 0.9  # of --timeout for the cluster, so that its answer says more than that there was none
_LOOK_S: Final = 0.05
_GRACE_S: Final = 2.0  # for a command whose lock was taken away, between SIGTERM and SIGKILL
_Command = TypeVar("_Command", bound=Callable[..., Any])

_HOLDERS: Final = (
    Column("name"),
    Column("state"),
    Column("owner", show=lambda owner: owner or "?"),
    Column("token"),
    Column("age_s", "AGE", show=lambda seconds: format_duration(round(seconds, 1))),
    Column("value", wide=True, show=lambda value: str(value)),
    Column("claim", wide=True),
)


def time_limit(invocation: Invocation) -> dict[str, Any]:
    """The `timeout_s` field of a request, chosen so that the node's error arrives within `--timeout`."""
    return {"timeout_s": invocation.timeout_s * _SHARE}


def claim_options(command: _Command) -> _Command:
    """How to hold something while a command runs."""
    ttl = click.option(
        "--ttl",
        type=duration,
        default="15s",
        show_default=True,
        metavar="DURATION",
        help="Lease duration. If this machine cannot renew the lease, the command is stopped before it expires.",
    )
    wait = click.option(
        "--wait",
        type=duration,
        default="1m",
        show_default=True,
        metavar="DURATION",
        help="Longest time to wait; 0 does not wait.",
    )
    return ttl(wait(command))


def runs(group: click.Group) -> Callable[[Callable[..., int]], click.Command]:
    """Make a function the command `run` of a group: it takes NAME and COMMAND, and how to hold something meanwhile."""

    def make(function: Callable[..., int]) -> click.Command:
        named = click.argument("name")(
            click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)(function)
        )
        options = output_options(target_options(claim_options(click.pass_obj(named))))
        return group.command("run", context_settings={"ignore_unknown_options": True})(options)

    return make


def add_ls(group: click.Group, kind: str, example: str, summary: str) -> None:
    """Give a group the command `ls`, which lists who holds and who waits, of one name or of all."""

    @examples(f"fdn {kind} ls", f"fdn {kind} ls {example} --json")
    @group.command("ls", help=summary)
    @output_options
    @target_options
    @click.argument("name", required=False)
    @click.pass_obj
    def ls(invocation: Invocation, /, name: str | None) -> None:
        _list_lines(invocation, kind, name)


def run_held(
    invocation: Invocation,
    kind: str,
    name: str,
    command: Sequence[str],
    *,
    ttl: float,
    wait: float,
    variables: "Callable[[ClientClaim], dict[str, str]]" = lambda claim: {},
    **fields: Any,
) -> int:
    """Run a command while something is held, and end it when that is lost. Returns its exit status.

    Args:
        variables: Returns further environment variables for the command.

    Raises:
        Conflict: Somebody else has it, and we were not to wait; or it was lost.
        DeadlineExceeded: It was not to be had in time.
    """
    with connected(invocation, reconnect=True) as client:
        claim = client.claim(kind, name, ttl=ttl, waits=wait > 0, **fields)
        if not claim.acquire(wait or None):
            raise Conflict(f'{kind} "{name}" is taken', hint=f"`fdn {kind} ls {name}` shows the holder")
        done = False
        try:
            status = _run(claim, kind, name, command, variables(claim))
            done = status == 0
        finally:
            was_held = claim.release(done=done)
    if not was_held:
        raise Conflict(f'{kind} "{name}" was lost while the command ran', hint="another holder may have acquired it")
    return status


def _list_lines(invocation: Invocation, kind: str, name: str | None) -> None:
    """Print who holds and who waits, of one or of all."""
    with connected(invocation) as client:
        lines = _look(invocation, client, kind, name or "")
    now_ms = time.time() * 1000
    rows = [
        {
            "name": line["name"],
            "state": "held" if claim["token"] > 0 else "delayed" if claim["token"] < 0 else "waiting",
            **claim,
            "value": claim["value"].decode(errors="replace"),
            "age_s": max(0.0, now_ms - claim["asked_ms"]) / 1000,
        }
        for line in lines
        for claim in (*line["holders"], *line["waiting"])
    ]
    invocation.emit(rows, *_HOLDERS)
    total = sum(line["held"] + line["waits"] for line in lines)
    if total > len(rows):
        note(f"note: {len(rows)} of {total} holders and waiters are shown")


def break_line(invocation: Invocation, kind: str, name: str, yes: bool) -> None:
    """Take it away from whoever holds it.

    Raises:
        NotFound: Nobody does.
    """
    with connected(invocation) as client:
        holders = [claim for line in _look(invocation, client, kind, name) for claim in line["holders"]]
        if not holders:
            raise NotFound(f'nobody holds {kind} "{name}"', hint=f"`fdn {kind} ls` lists what is held", name=name)
        owners = ", ".join(claim["owner"] or "?" for claim in holders)
        confirm(f'{owners} may still work under {kind} "{name}". Take it away?', yes)
        for claim in holders:
            ask(
                client,
                "fdn.line.leave",
                {"kind": kind, "name": name, "claim": claim["claim"], "done": False} | time_limit(invocation),
            )
    invocation.emit({"name": name, "owners": owners})


def _look(invocation: Invocation, client: Any, kind: str, name: str) -> list[dict[str, Any]]:
    wanted = {"kind": kind, "name": name} | time_limit(invocation)
    lines: list[dict[str, Any]] = ask(client, "fdn.line.look", wanted)
    return lines


def _run(claim: "ClientClaim", kind: str, name: str, command: Sequence[str], variables: dict[str, str]) -> int:
    environment = {
        **os.environ,
        "FDN_LOCK_KIND": kind,
        "FDN_LOCK_NAME": name,
        "FDN_LOCK_TOKEN": str(claim.token),
        **variables,
    }
    child = subprocess.Popen(leash.command("fdn.processes.execute", *command), env=environment)
    with _passed_on(child):
        while child.poll() is None:
            try:
                child.wait(_LOOK_S)
            except subprocess.TimeoutExpired:
                if claim.state is not LeaseState.SAFE:
                    _end(claim, child, f'{kind} "{name}"')
    return child.returncode if child.returncode >= 0 else 128 - child.returncode


def _end(claim: "ClientClaim", child: "subprocess.Popen[bytes]", what: str) -> None:
    """Ask it to end while nobody else can have the lock yet; once somebody can, do not ask."""
    note(f"{what} is about to be lost, or was taken away: the command is ended")
    child.terminate()
    ends_at = time.monotonic() + _GRACE_S
    while child.poll() is None and (claim.state is LeaseState.JEOPARDY or time.monotonic() < ends_at):
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.wait(_LOOK_S)
    if child.poll() is None:
        child.kill()
        child.wait()


@contextlib.contextmanager
def _passed_on(child: "subprocess.Popen[bytes]") -> Iterator[None]:
    """Ctrl-C reaches the command from the terminal; what is sent to us alone is passed on. We end when it has ended."""
    before = {
        signal.SIGTERM: signal.signal(signal.SIGTERM, lambda number, frame: child.terminate()),
        signal.SIGINT: signal.signal(signal.SIGINT, lambda number, frame: None),
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
