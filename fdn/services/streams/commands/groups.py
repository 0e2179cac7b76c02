"""`fdn stream consumer` and `fdn stream dead`: durable groups and their dead letters."""

import json
import re
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from fdn.cli.cluster_queries import echo, format_clock
from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, jsonable, note, printable
from fdn.errors import UNANSWERED, BadRequest, NotFound
from fdn.services.streams.consumers.requests import (
    DeleteGroup,
    DropDeadLetters,
    FindStreams,
    GroupQuery,
    ListDeadLetters,
    ListGroups,
    RetryDeadLetters,
    ShowDeadLetter,
    UpdateGroup,
)

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("GROUP_COLUMNS", "consumer", "dead", "event_record", "groups_of")

GROUP_COLUMNS: Final = (
    *map(Column, ("stream", "group", "pattern")),
    Column("consumers", show=lambda names: ", ".join(names) if 0 < len(names) < 4 else str(len(names))),
    *map(Column, ("lag", "running", "retrying", "handled", "dead", "expired")),
    *(Column(key, wide=True) for key in ("position", "redelivered", "ordered_by")),
    Column("problem", show=lambda text: text or "-"),
)
_LETTERS: Final = (
    Column("id"),
    Column("at", show=format_clock),
    *map(Column, ("subject", "attempts", "consumer", "error")),
)
_selection = click.argument("words", metavar="[STREAM[/GROUP[/SEQUENCE]]]", nargs=-1)
_yes = click.option("--yes", "-y", "--force", "-f", is_flag=True, help="Do not ask for confirmation.")


def groups_of(client: "Client", streams: Sequence[str], *, partial: bool) -> Iterator[dict[str, Any]]:
    """Yield the groups of each stream from its leader. With `partial`, a missing reply is a note, not an error."""
    for stream in streams:
        try:
            yield from send_request(client, ListGroups(stream))
        except UNANSWERED as error:
            if not partial:
                raise
            note(printable(f"note: no answer from stream {stream}: {error.message}"))


def event_record(event: Any) -> dict[str, Any]:
    """Return a `DurableEvent` as plain values."""
    names = ("stream", "sequence", "at", "subject", "id", "key", "origin", "trace_id")
    fields = {name: getattr(event, name) for name in names}
    return {**fields, "headers": dict(event.headers), "payload": jsonable(event.payload)}


@examples("fdn stream consumer ls", "fdn stream consumer rm orders billing")
@click.group("consumer")
def consumer() -> None:
    """List, change and remove durable consumer groups."""


@examples("fdn stream consumer ls", "fdn stream consumer ls orders billing -o wide")
@consumer.command("ls")
@cluster_options
@click.argument("words", metavar="[STREAM] [GROUP]", nargs=-1)
@click.pass_obj
def list_groups(invocation: Invocation, /, words: tuple[str, ...]) -> None:
    """List the groups with their consumers and backlog.

    LAG counts the unacknowledged events, and the later events of the stream. EXPIRED counts the events that retention
    removed before the group had finished them.
    """
    with connected(invocation) as client:
        invocation.emit(_groups(client, _split(words)), *GROUP_COLUMNS)


@examples(
    "fdn stream consumer update orders billing --pattern 'orders.*.paid'",
    "fdn stream consumer update orders billing --ordered-by customer",
)
@consumer.command("update")
@cluster_options
@click.argument("stream")
@click.argument("group", default="")
@click.option("--pattern", "--filter", help="The subject or pattern that the group reads.")
@click.option("--ordered-by", metavar="FIELD", help="The payload field that orders the events; '' for none.")
@click.pass_obj
def update_group(
    invocation: Invocation, /, stream: str, group: str, pattern: str | None, ordered_by: str | None
) -> None:
    """Change a group's pattern or order. The group goes on from its position.

    Consumers with the former pattern stop. Unfinished events outside the new pattern leave the group.
    """
    stream, group = _stream_and_group(stream, group)
    if pattern is None and ordered_by is None:
        raise click.UsageError("pass --pattern or --ordered-by")
    with connected(invocation) as client:
        row = send_request(client, UpdateGroup(stream, group, pattern, ordered_by))
    invocation.emit([row], *GROUP_COLUMNS)


@examples("fdn stream consumer rm orders billing", "fdn stream consumer rm orders billing --yes")
@consumer.command("rm")
@cluster_options
@_yes
@click.argument("stream")
@click.argument("group", default="")
@click.pass_obj
def remove_group(invocation: Invocation, /, stream: str, group: str, yes: bool) -> None:
    """Remove a group's position and dead letters. Its subscriptions stop."""
    stream, group = _stream_and_group(stream, group)
    with connected(invocation) as client:
        confirm(f"Remove group {group} of stream {stream}, with its position and dead letters?", yes)
        send_request(client, DeleteGroup(stream, group))
    invocation.emit({"stream": stream, "group": group, "removed": True})


@examples("fdn stream dead ls", "fdn stream dead show orders/billing/17", "fdn stream dead retry orders/billing")
@click.group("dead")
def dead() -> None:
    """Inspect, retry and drop the events that handlers have given up."""


@examples("fdn stream dead ls", "fdn stream dead ls orders/billing --json")
@dead.command("ls")
@cluster_options
@click.option("-n", "--limit", type=click.IntRange(1, 1000), default=100, help="Letters per group (default 100).")
@_selection
@click.pass_obj
def list_letters(invocation: Invocation, /, words: tuple[str, ...], limit: int) -> None:
    """List dead letters, the oldest event first."""
    with connected(invocation) as client:
        replies = [reply for _, reply in _letters(client, words, limit)]
    rows = [row for reply in replies for row in reply["letters"]]
    if (total := sum(reply["total"] for reply in replies)) > len(rows):
        note(f"note: {len(rows)} of {total} dead letters are shown; --limit shows more")
    invocation.emit(rows, *_LETTERS)


@examples("fdn stream dead show orders/billing/17", "fdn stream dead show orders billing 17 --json")
@dead.command("show")
@cluster_options
@click.argument("words", metavar="ID", nargs=-1, required=True)
@click.pass_obj
def show_letter(invocation: Invocation, /, words: tuple[str, ...]) -> None:
    """Show a dead letter with its payload and traceback."""
    from fdn.services.streams.consumers.event import decode_event, unpack_events

    with connected(invocation) as client:
        found = _letters(client, words)
        if (total := sum(reply["total"] for _, reply in found)) != 1:
            raise _not_one(words, total)
        letter = send_request(client, ShowDeadLetter(**found[0][0]))
    events = [event_record(decode_event(letter["stream"], each)) for each in unpack_events(letter.pop("event"))]
    if not events:
        note("note: retention has removed this large payload")
    letter |= {name: events[0][name] if events else None for name in ("key", "origin", "headers", "payload")}
    payload = Column("payload", show=lambda value: json.dumps(value, ensure_ascii=False))
    invocation.emit(letter, *_LETTERS, Column("headers"), payload)
    if not invocation.is_json:
        echo("", *(f"    {line}" for line in letter["traceback"].splitlines()))


def _add_resolution(verb: str, kind: type[GroupQuery[int]], done: str, line: str) -> None:
    """Register the command `fdn stream dead VERB`, which sends the request `kind` for the selected letters."""

    @examples(f"fdn stream dead {verb} orders/billing/17", f"fdn stream dead {verb} orders/billing")
    @dead.command(verb, help=f"{line}\n\nName one letter, or a stream or group for all its letters.")
    @cluster_options
    @click.option("--all", "everything", is_flag=True, help="Without a stream, select the letters of all streams.")
    @_yes
    @_selection
    @click.pass_obj
    def resolve(invocation: Invocation, /, words: tuple[str, ...], everything: bool, yes: bool) -> None:
        if not words and not everything:
            raise click.UsageError("name a dead letter, a stream or a group, or pass --all")
        with connected(invocation) as client:
            found = _letters(client, words)
            # Ask for confirmation only if no single letter was named.
            if verb == "drop" and found and not found[0][0]["sequence"]:
                confirm(f"Drop {sum(reply['total'] for _, reply in found)} dead letter(s)?", yes)
            invocation.emit({done: sum(send_request(client, kind(**query)) for query, _ in found)})


_add_resolution("retry", RetryDeadLetters, "retried", "Deliver dead letters to their group again, with fresh retries.")
_add_resolution("drop", DropDeadLetters, "dropped", "Remove dead letters. Their events stay in the stream.")


def _stream_and_group(stream: str, group: str) -> tuple[str, str]:
    if not group:
        stream, _, group = stream.partition("/")
    if not group:
        raise click.UsageError("name a stream and a group, as in orders/billing")
    return stream, group


def _split(words: Sequence[str]) -> list[str]:
    return [part for word in words for part in word.split("/")]


def _groups(client: "Client", names: list[str]) -> list[dict[str, Any]]:
    """Return all groups, or those of a stream, of a group name, or of both."""
    if len(names) > 2 or not all(names):
        raise click.UsageError(f"{'/'.join(names)!r}: expected a stream, a group, or both")
    if len(names) == 2:
        return send_request(client, ListGroups(names[0], names[1]))
    # The pattern `>` finds every stream. A single name is a stream's if there is one, and otherwise a group's.
    streams = send_request(client, FindStreams(">"))
    if names and names[0] in streams:
        streams, names = names, []
    rows = groups_of(client, streams, partial=len(streams) > 1)
    # No name selects every group, and one name the groups with that name.
    groups = [row for row in rows if names in ([], [row["group"]])]
    if names and not groups:
        raise NotFound(f"no stream or group is named {names[0]!r}", hint="`fdn stream consumer ls` lists them")
    return groups


def _letters(client: "Client", words: Sequence[str], limit: int = 1) -> list[tuple[dict[str, Any], Any]]:
    """Return the query and the listing of each selected group that has letters. A sequence number must select one."""
    names = _split(words)
    # A number at the end selects one letter. The sequence number 0 selects all.
    sequence = int(names.pop()) if names and re.fullmatch("[1-9][0-9]{0,17}", names[-1]) else 0
    groups = [row for row in _groups(client, names) if row["dead"]]
    queries = [{"stream": row["stream"], "group": row["group"], "sequence": sequence} for row in groups]
    found = [
        (it, reply) for it in queries if (reply := send_request(client, ListDeadLetters(**it, limit=limit)))["total"]
    ]
    if sequence and len(found) != 1:
        raise _not_one(words, len(found))
    return found


def _not_one(words: Sequence[str], count: int) -> Exception:
    kind = BadRequest if count else NotFound
    return kind(f"{count or 'no'} dead letters match {'/'.join(words)}", hint="pass an id from `fdn stream dead ls`")
