"""The shared code of the commands for locks, semaphores, elections, barriers and queues.

All of these are claims in a replicated wait queue. `run_held` runs a child command while it holds a claim. If the lease
cannot be renewed, it stops the child's whole process tree, so that two holders do not work at once.
"""

import contextlib
import math
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar, cast

import click

from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options, duration
from fdn.cli.output import Column, note, printable
from fdn.coordination.locks.lease import LeaseState
from fdn.errors import Conflict, DeadlineExceeded, Error, NotFound
from fdn.hosting.processes.command_tree import CommandTree, run_tree, send_signal
from fdn.values.units import format_duration

if TYPE_CHECKING:
    from fdn.sync import Client
    from fdn.sync.blocking_lock import ClientClaim

__all__ = ("add_ls", "claim_options", "request_wait_queue", "revoke_holders", "run_held", "run_subcommand")

# the node's share of --timeout, so that its specific error arrives before the client times out
_TIMEOUT_SHARE: Final = 0.9
_POLL_INTERVAL_S: Final = 0.05
_BACKOFF_S: Final = 1.0  # before the next attempt of --follow, after an error
_GRACE_S: Final = 2.0  # between SIGTERM and SIGKILL, for a command whose lease has already ended
_CLEAN_UP_S: Final = 5.0  # for a stopped command's processes to exit before the next signal, while the lock is held
_Command = TypeVar("_Command", bound=Callable[..., Any])

_HOLDERS: Final = (
    Column("name"),
    Column("state"),
    Column("owner", show=lambda owner: owner or "?"),
    Column("token"),
    Column("age_s", "AGE", show=lambda seconds: format_duration(round(seconds, 1))),
    Column("value", wide=True, show=str),
    Column("claim", wide=True),
)


def request_wait_queue(client: "Client", operation: str, **fields: Any) -> Any:
    """Send `fdn.line.VERB` with a time limit, so that the node's error arrives within `--timeout`."""
    return send_request(client, f"fdn.line.{operation}", fields | {"timeout_s": client.timeout * _TIMEOUT_SHARE})


def claim_options(command: _Command) -> _Command:
    """Add the options `--ttl` and `--wait`, which control how a claim is acquired and held."""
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


def run_subcommand(group: click.Group) -> Callable[[Callable[..., int]], click.Command]:
    """Return a decorator that makes a function the group's command `run`, with NAME, COMMAND and claim options."""

    def make(function: Callable[..., int]) -> click.Command:
        named = click.argument("name")(
            click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)(function)
        )
        options = cluster_options(claim_options(click.pass_obj(named)))
        return group.command("run", context_settings={"ignore_unknown_options": True})(options)

    return make


def add_ls(group: click.Group, kind: str, example: str, summary: str) -> None:
    """Add the command `ls` to a group. It lists the holders and waiters of one name, or of all."""

    @examples(f"fdn {kind} ls", f"fdn {kind} ls {example} --json")
    @group.command("ls", help=summary)
    @cluster_options
    @click.argument("name", required=False)
    @click.pass_obj
    def ls(invocation: Invocation, /, name: str | None) -> None:
        _list_claims(invocation, kind, name)


def run_held(
    invocation: Invocation,
    kind: str,
    name: str,
    command: Sequence[str],
    *,
    ttl: float,
    wait: float,
    variables: "Callable[[ClientClaim], dict[str, str]]" = lambda claim: {},
    follow: bool = False,
    **fields: Any,
) -> int:
    """Acquire a claim, run a command while holding it, and return the exit status.

    The command is stopped if the claim is lost, or is about to be.

    Args:
        variables: Returns further environment variables for the command.
        follow: Acquire and run repeatedly, until a signal arrives. The first SIGTERM lets the command finish.

    Raises:
        Conflict: The claim is taken and `wait` is 0, or the claim was lost while the command ran.
        DeadlineExceeded: The claim was not granted within `wait`.
    """
    signals = _StopSignals(follow)

    def run_once(client: "Client") -> int:
        claim = client.claim(kind, name, ttl=ttl, waits=wait > 0, **fields)
        with signals.interruptible():
            # With a `wait` of 0 the claim does not wait at all, and `acquire` returns False. A timeout raises instead.
            if cast("object", claim.acquire(wait or None)) is False:
                raise Conflict(f'{kind} "{name}" is taken', hint=f"`fdn {kind} ls {name}` shows the holder")
        done = False
        try:
            status = _run(claim, kind, name, command, variables(claim), signals)
            done = status == 0
        finally:
            # For a queue, `done=False` returns the item to the queue.
            was_held = claim.release(done=done)
        if not was_held:
            raise Conflict(
                f'{kind} "{name}" was lost while the command ran', hint="another holder may have acquired it"
            )
        return status

    with connected(invocation, reconnect=True) as client, signals:
        if not follow:
            return run_once(client)
        client.connect()
        while not signals.received:
            try:
                if status := run_once(client):
                    note(f"the command ended with exit status {status}")
            except Error as error:
                if not error.transient and not isinstance(error, Conflict | DeadlineExceeded):
                    raise
                # Running out of `wait` is normal here, so the next attempt follows at once.
                if not isinstance(error, DeadlineExceeded):
                    note(printable(f"note: {error.message}"))
                    time.sleep(_BACKOFF_S)
    # SIGTERM is the regular end of `follow`. Any other signal gives the shell's status, 128 plus its number.
    return 0 if signals.received[0] == signal.SIGTERM else 128 + signals.received[0]


def _list_claims(invocation: Invocation, kind: str, name: str | None) -> None:
    """Print the holders and waiters of one name, or of all."""
    with connected(invocation) as client:
        wait_queues = request_wait_queue(client, "look", kind=kind, name=name or "")
    now_ms = time.time() * 1000
    rows = [
        {
            "name": wait_queue["name"],
            # A holder has a positive fencing token. A waiter has 0, and a delayed claim a negative one.
            "state": "held" if claim["token"] > 0 else "delayed" if claim["token"] < 0 else "waiting",
            **({"size": wait_queue["size"]} if kind == "semaphore" else {}),
            **claim,
            "value": claim["value"].decode(errors="replace"),
            "age_s": max(0.0, now_ms - claim["asked_ms"]) / 1000,
        }
        for wait_queue in wait_queues
        for claim in (*wait_queue["holders"], *wait_queue["waiting"])
    ]
    invocation.emit(rows, *_HOLDERS, *([Column("size")] if kind == "semaphore" else []))
    for wait_queue in wait_queues:
        # Only a resize keeps a semaphore without claims in the list.
        if kind == "semaphore" and not (wait_queue["held"] or wait_queue["waits"]):
            size = wait_queue["size"]
            note(printable(f"note: {wait_queue['name']} is unused, and a resize has set its permits to {size}"))
    # `held` and `waits` are the full counts; the lists may be truncated.
    total = sum(wait_queue["held"] + wait_queue["waits"] for wait_queue in wait_queues)
    if total > len(rows):
        note(f"note: {len(rows)} of {total} holders and waiters are shown")


def revoke_holders(invocation: Invocation, kind: str, name: str, yes: bool) -> None:
    """Revoke the claims of all current holders of `name`, after the user has confirmed.

    Raises:
        NotFound: `name` has no holder.
    """
    with connected(invocation) as client:
        holders = [
            claim
            for wait_queue in request_wait_queue(client, "look", kind=kind, name=name)
            for claim in wait_queue["holders"]
        ]
        if not holders:
            raise NotFound(f'nobody holds {kind} "{name}"', hint=f"`fdn {kind} ls` lists what is held", name=name)
        owners = ", ".join(claim["owner"] or "?" for claim in holders)
        confirm(f'{owners} may still work under {kind} "{name}". Take it away?', yes)
        for claim in holders:
            request_wait_queue(client, "leave", kind=kind, name=name, claim=claim["claim"], done=False)
    invocation.emit({"name": name, "owners": owners})


def _run(
    claim: "ClientClaim",
    kind: str,
    name: str,
    command: Sequence[str],
    variables: dict[str, str],
    signals: "_StopSignals",
) -> int:
    """Run the command and watch the lease. Return the exit status, or 128 plus the number of a fatal signal."""
    environment = {
        **os.environ,
        "FDN_LOCK_KIND": kind,
        "FDN_LOCK_NAME": name,
        "FDN_LOCK_TOKEN": str(claim.token),
        **variables,
    }
    with run_tree(command, environment) as tree, signals.forwarding_to(tree.root):
        while tree.root.returncode is None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                tree.root.wait(_POLL_INTERVAL_S)
            tree.reap()
            if claim.state is not LeaseState.SAFE and tree.root.returncode is None:
                note(f'{kind} "{name}" is about to be lost, or was taken away: the command is ended')
                _stop_tree(claim, tree)
        status = tree.root.wait()
        if signal.SIGINT in signals.received:  # the descendants have got Ctrl-C too, and may be cleaning up
            _wait(tree, _CLEAN_UP_S, lambda: claim.state is LeaseState.SAFE)
        # A command that ends by itself may have started a daemon on purpose.
        if status < 0 or signals.has_stopped_command:
            _stop_tree(claim, tree)
    # A negative status is minus the number of the fatal signal.
    return status if status >= 0 else 128 - status


def _stop_tree(claim: "ClientClaim", tree: CommandTree) -> None:
    """Stop the command's process tree with SIGTERM, then SIGKILL, and return when no process is left.

    While the lease is valid, no other holder can have the lock, so the processes get time to clean up. After the lease
    has ended, they get only `_GRACE_S`.
    """
    send_signal(tree.living(), signal.SIGTERM)
    if claim.state is LeaseState.EXPIRED:
        _wait(tree, _GRACE_S)
    else:
        _wait(tree, _CLEAN_UP_S, lambda: claim.state is not LeaseState.EXPIRED)
        # In JEOPARDY, renewals get no reply but the lease is still valid. Keep waiting until it is renewed or expires.
        _wait(tree, math.inf, lambda: claim.state is LeaseState.JEOPARDY)
    if refused := send_signal(tree.living(), signal.SIGKILL):
        note(f"note: waiting for the command's process {refused[0]}, which belongs to another user")
    while living := tree.living():  # a process may have forked meanwhile
        send_signal(living, signal.SIGKILL)
        time.sleep(_POLL_INTERVAL_S)


def _wait(tree: CommandTree, seconds: float, may_wait: Callable[[], bool] = lambda: True) -> None:
    """Wait up to `seconds` until all processes have exited. Stop early when `may_wait` returns False."""
    ends_at = time.monotonic() + seconds
    while may_wait() and time.monotonic() < ends_at and tree.living():
        time.sleep(_POLL_INTERVAL_S)


class _StopSignals:
    """Handles SIGTERM and Ctrl-C so that the claim is always released.

    SIGINT is not forwarded, because the terminal sends Ctrl-C to the command too.

    Args:
        drains: Whether the first SIGTERM lets the command finish.
    """

    def __init__(self, drains: bool) -> None:
        # The numbers of the signals so far, in order.
        self.received: list[int] = []
        self._drains = drains
        self._is_waiting = False
        self._child: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> None:
        self._previous_handlers = {
            number: signal.signal(number, self._on_signal) for number in (signal.SIGTERM, signal.SIGINT)
        }

    def __exit__(self, *exception: object) -> None:
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)

    @property
    def has_stopped_command(self) -> bool:
        """Whether a signal has reached the command."""
        # `_drains` counts as 1: the first SIGTERM is then not forwarded.
        return signal.SIGINT in self.received or self.received.count(signal.SIGTERM) > self._drains

    @contextlib.contextmanager
    def interruptible(self) -> Iterator[None]:
        """Inside the block, let a signal end this process at once. An earlier signal ends it on entry."""
        self._is_waiting = True
        try:
            if self.received:
                self._exit(self.received[0])
            yield
        finally:
            self._is_waiting = False

    @contextlib.contextmanager
    def forwarding_to(self, child: "subprocess.Popen[bytes]") -> Iterator[None]:
        """Inside the block, forward SIGTERM to the command, which may stop its children in its own order."""
        self._child = child
        self._forward_sigterm()
        try:
            yield
        finally:
            self._child = None

    def _on_signal(self, number: int, frame: object) -> None:
        self.received.append(number)
        if self._is_waiting:
            self._exit(number)
        if number == signal.SIGTERM:
            self._forward_sigterm()

    def _forward_sigterm(self) -> None:
        # `_drains` counts as 1: the first SIGTERM then lets the command finish.
        if self._child is not None and self.received.count(signal.SIGTERM) > self._drains:
            self._child.terminate()

    def _exit(self, number: int) -> NoReturn:
        raise KeyboardInterrupt if number == signal.SIGINT else SystemExit(0 if self._drains else 128 + number)
