"""`fdn queue`: produces and consumes the items of durable job queues from a shell."""

import contextlib
import os
from typing import TYPE_CHECKING, Final

import click

from fdn.cli.arguments import value_bytes
from fdn.cli.claim_commands import request_wait_queue, run_held, run_subcommand
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column
from fdn.coordination.job_queue.dead_letter_queue import dead_letter_queue
from fdn.errors import Denied
from fdn.messages.retries_argument import DEFAULT_TRIES

if TYPE_CHECKING:
    from fdn.sync.blocking_lock import ClientClaim

__all__ = ("command",)

_IDLE_WAIT_S: Final = 3600.0  # with --follow, an idle consumer re-enters the wait queue after this time
_VARIABLE_BYTES_MAX: Final = 128 * 1024 - len("FDN_ITEM=\0")  # MAX_ARG_STRLEN in execve(2)


@examples("fdn queue put invoices 4711", "fdn queue run invoices -- ./send.sh", "fdn queue ls")
@click.group("queue")
def command() -> None:
    """Add items to job queues, and run a command for each."""


@examples("fdn queue put invoices 4711", "fdn queue put invoices - < invoice.json")
@command.command("put")
@cluster_options
@click.argument("name")
@click.argument("value")
@click.pass_obj
def put(invocation: Invocation, /, name: str, value: str) -> None:
    """Put VALUE at the end of queue NAME; - reads it from standard input."""
    content = value_bytes(value)
    with connected(invocation) as client:
        number = request_wait_queue(client, "push", kind="queue", name=name, value=content)
    invocation.emit({"name": name, "item": number})


@examples(
    "fdn queue run invoices -- ./send.sh",
    "fdn queue run invoices --follow -- ./send.sh",
    "fdn queue run scans --file --tries 3 -- ./convert.sh",
)
@run_subcommand(command)
@click.option(
    "--tries",
    type=click.IntRange(min=0),
    default=DEFAULT_TRIES,
    show_default=True,
    help="Set an item aside for good after this number of tries; 0 means no limit. Without it, the item returns later.",
)
@click.option("--follow", is_flag=True, help="Take item after item, until SIGTERM, which lets COMMAND finish.")
@click.option("--file", "as_file", is_flag=True, help="Pass the item in a temporary file, named in FDN_ITEM_FILE.")
def run(
    invocation: Invocation,
    /,
    name: str,
    command: tuple[str, ...],
    ttl: float,
    wait: float,
    tries: int,
    follow: bool,
    as_file: bool,
) -> int:
    """Take the next item of queue NAME, and run COMMAND for it, with the item in FDN_ITEM.

    Exit status 0 finishes the item. After a failure or a crash the item is handed out again; FDN_ITEM_ATTEMPT counts
    the tries. After the last try the item moves to the queue NAME.failed. Without --tries, workers take it up again
    after a pause. Without --file, an item moves there for good if it has a zero byte or about 128 KiB or more.
    """
    import tempfile

    # The queue recognises `DEFAULT_TRIES` by identity, and only then retries failed items later.
    if click.get_current_context().get_parameter_source("tries") is click.core.ParameterSource.DEFAULT:
        tries = DEFAULT_TRIES

    with contextlib.ExitStack() as files:

        def variables(item: "ClientClaim") -> dict[str, str]:
            found = {"FDN_ITEM_ATTEMPT": str(item.attempt)}
            if not as_file:
                return found | {"FDN_ITEM": os.fsdecode(item.value)}
            files.close()  # deletes the previous item's file
            path = os.path.join(files.enter_context(tempfile.TemporaryDirectory(prefix="fdn-")), "item")
            with open(path, "wb") as file:
                file.write(item.value)
            return found | {"FDN_ITEM_FILE": path}

        def objection(value: bytes) -> str:
            """Return why an item cannot be passed to the command, or an empty string if it can."""
            if as_file or (len(value) <= _VARIABLE_BYTES_MAX and 0 not in value):
                return ""
            return f"{'has a zero byte' if 0 in value else 'is too large'}, so FDN_ITEM cannot hold it (use --file)"

        return run_held(
            invocation,
            "queue",
            name,
            command,
            ttl=ttl,
            wait=_IDLE_WAIT_S if follow else wait,
            follow=follow,
            variables=variables,
            tries=tries,
            objection=objection,
        )


@examples("fdn queue retry invoices")
@command.command("retry")
@cluster_options
@click.argument("name")
@click.pass_obj
def retry(invocation: Invocation, /, name: str) -> None:
    """Move the items of queue NAME.failed back to queue NAME, with fresh tries."""
    with connected(invocation) as client:
        moved = client.queue(name).retry_failed()
    invocation.emit({"name": name, "items": moved})


@examples("fdn queue ls", "fdn queue ls invoices --json")
@command.command("ls")
@cluster_options
@click.argument("name", required=False)
@click.pass_obj
def ls(invocation: Invocation, /, name: str | None) -> None:
    """List job queues with their waiting items, running items and waiting consumers."""
    with connected(invocation) as client:
        queues = request_wait_queue(client, "look", kind="queue", name=name or "")
        if name:
            with contextlib.suppress(Denied):  # the permission may not cover the dead-letter queue
                queues += request_wait_queue(client, "look", kind="queue", name=dead_letter_queue(name))
    columns = (Column("name"), Column("items"), Column("held", "UNDER WAY"), Column("waits", "TAKERS WAITING"))
    invocation.emit([{key: queue[key] for key in ("name", "items", "held", "waits")} for queue in queues], *columns)
