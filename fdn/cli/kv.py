"""`fdn kv`: reads, writes and watches the cluster's key-value store from a shell."""

import functools
import json
import re
from collections.abc import Mapping
from typing import Any, Final

import click

from fdn.cli.arguments import value_bytes
from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.input_files import read_stdin, text_of
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, Output, Printer, note, printable, write_raw
from fdn.cli.watch_loop import retry_read
from fdn.coordination.key_value.kv_validation import refuse_unused_fields, ttl_seconds
from fdn.coordination.key_value.paging import pages
from fdn.coordination.key_value.watch_cursor import revision_of, with_cursor
from fdn.errors import BadRequest, Conflict, NotFound
from fdn.system_requests.reason_codes import reason_of

__all__ = ("command", "value_fields", "write_value")

_COLUMNS: Final = (Column("key"), Column("value"), Column("modified", "REVISION"), Column("version"))

# the node's share of --timeout, so that its specific error arrives before the client times out
_TIMEOUT_SHARE: Final = 0.9
_LONG_POLL_S: Final = 2.0
# Control characters other than tab and line ends. A value that has one counts as binary.
_CONTROL: Final = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")

_consistency = click.option(
    "--consistency",
    type=click.Choice(["linearizable", "lease", "local"]),
    default="linearizable",
    show_default=True,
    help="Read consistency: all acknowledged writes, or one node's local copy.",
)


def _parse_revision(text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise ValueError(f"{text!r}: expected a revision such as 4711; the store keeps no times") from None


@examples(
    "fdn kv put color red", "fdn kv put banner sale --ttl 2h", "fdn kv get color", "fdn kv ls", "fdn kv watch --json"
)
@click.group("kv")
def command() -> None:
    """Read and write the cluster's key-value store."""


@examples("fdn kv get color", "fdn kv get color --json", "fdn kv get color --consistency local")
@command.command("get")
@cluster_options
@_consistency
@click.option("--raw", is_flag=True, help="Print exactly the stored bytes, with no line end added.")
@click.argument("key")
@click.pass_obj
def get(invocation: Invocation, /, key: str, consistency: str, raw: bool) -> None:
    """Print the value of KEY; as JSON, with its revisions.

    A binary value goes to a pipe or file byte for byte. Text gets a final line end if it has none.
    """
    with connected(invocation) as client:
        request = {"key": key, "consistency": consistency, "timeout_s": invocation.timeout_s * _TIMEOUT_SHARE}
        entries = send_request(client, "fdn.kv.get", request)["rows"]
    if not entries:
        raise NotFound(f'there is no key "{key}"', hint="`fdn kv ls` lists the keys", key=key)
    if invocation.is_json:
        invocation.emit(_format_entry(entries[0]))
    else:
        write_value(entries[0]["value"], raw)


@examples(
    "fdn kv put color red",
    "fdn kv put banner sale --ttl 2h",
    "fdn kv put color blue --revision 17",
    "fdn kv put config - < config.toml",
)
@command.command("put")
@cluster_options
@click.option(
    "--revision", type=int, help="Write only if KEY last changed at this revision; 0 requires that KEY does not exist."
)
@click.option("--ttl", metavar="DURATION", help="Delete KEY after this time, unless it is put again.")
@click.argument("key")
@click.argument("value")
@click.pass_obj
def put(invocation: Invocation, /, key: str, value: str, revision: int | None, ttl: str | None) -> None:
    """Set KEY to VALUE; - reads it from standard input.

    Write -- before a KEY or VALUE that looks like an option. Pass zero bytes through standard input.
    """
    content = value_bytes(value)
    when = [] if revision is None else [{"key": key, "modified": revision}]
    expiry = {} if (ttl_s := ttl_seconds(ttl)) is None else {"ttl_s": ttl_s}
    result = _txn(invocation, {"when": when, "then": [{"op": "put", "key": key, "value": content}], **expiry})
    if not result["succeeded"]:
        raise Conflict(
            f'"{key}" was changed since revision {revision}', hint=f"read it: fdn kv get {key} --json", key=key
        )
    invocation.emit({"key": key, "revision": result["revision"]})


@examples("fdn kv del color", "fdn kv del jobs/ --prefix")
@command.command("del")
@cluster_options
@click.option("--prefix", is_flag=True, help="All keys that begin with KEY. Spares fdn's own unless KEY names them.")
@click.option("--yes", is_flag=True, help="Do not ask before an empty prefix removes all keys.")
@click.argument("key")
@click.pass_obj
def delete(invocation: Invocation, /, key: str, prefix: bool, yes: bool) -> None:
    """Remove KEY."""
    if prefix and not key:
        confirm("The prefix is empty. Remove all keys?", yes)
    try:
        result = _txn(invocation, {"then": [{"op": "delete", "key": key, "prefix": prefix}]})
    except BadRequest as error:
        if reason_of(error) != "too_large" or "count" not in error.facts:
            raise
        # The deletion has happened, but its reply exceeded one message. The error carries `count` and `revision`.
        result = dict(error.facts)
    deleted = result["count"]
    if not deleted and not prefix:
        raise NotFound(f'there is no key "{key}"', hint="`fdn kv ls` lists the keys", key=key)
    invocation.emit({"key": key, "deleted": deleted, "revision": result["revision"]})


@examples("fdn kv ls", "fdn kv ls jobs/ --json")
@command.command("ls")
@cluster_options
@_consistency
@click.argument("prefix", default="")
@click.pass_obj
def ls(invocation: Invocation, /, prefix: str, consistency: str) -> None:
    """List all keys, or those that begin with PREFIX."""
    from fdn.sync.blocking import at_once

    async def read(request: dict[str, Any]) -> Any:
        options = {"consistency": consistency, "timeout_s": invocation.timeout_s * _TIMEOUT_SHARE}
        return send_request(client, "fdn.kv.get", request | options)

    with connected(invocation) as client:
        # `read` blocks and never suspends, so `at_once` can iterate over the asynchronous `pages` without an event
        # loop.
        rows = [_format_entry(row) for page in at_once(pages(read, prefix)) for row in page["rows"]]
    invocation.emit(rows, *_COLUMNS)


@examples("fdn kv watch", "fdn kv watch jobs/ --json", "fdn kv watch --since 17")
@command.command("watch")
@cluster_options
@click.option(
    "--since",
    "--from-revision",
    "since",
    type=_parse_revision,
    metavar="REVISION",
    default=0,
    help="Begin with the changes of this revision, in place of new ones.",
)
@click.argument("prefix", default="")
@click.pass_obj
def watch(invocation: Invocation, /, prefix: str, since: int) -> None:
    """Print each change of keys that begin with PREFIX, until Ctrl-C. The watch continues after an outage."""
    with connected(invocation, reconnect=True) as client:
        # no wait at first: the first reply pins the start revision for a failover
        request = {"key": prefix, "since": since, "wait_s": 0.0}
        while True:
            try:
                changes = with_cursor(
                    since, retry_read(functools.partial(send_request, client, "fdn.kv.watch", request))
                )
            except BadRequest as error:
                if "skip" in request or reason_of(error) != "too_large":
                    raise
                request["skip"] = 0  # one revision's changes exceed a message: request them in pages
                continue
            # `compacted` is 0, or the oldest revision that is still kept. `with_cursor` sets it to 1 if the cluster has
            # another history.
            if changes["compacted"]:
                raise NotFound(
                    f"changes from revision {request['since']} on are not kept any more",
                    hint="watch without --since, and then read the current keys with `fdn kv ls`; "
                    f"changes are kept from revision {changes['compacted']} on",
                )
            since = changes["next"]
            request |= {"since": revision_of(since), "wait_s": min(_LONG_POLL_S, invocation.timeout_s / 2)}
            request.pop("skip", None)
            # A reply with `skip` is one page of a revision's changes. The next request continues at that position.
            if changes.get("skip"):
                request["skip"] = changes["skip"]
            rows = [
                {
                    "revision": it["revision"],
                    "key": it["key"],
                    # `now` is the entry after the change, or None for a deletion.
                    **value_fields(None if it["now"] is None else it["now"]["value"]),
                }
                for it in changes["changes"]
            ]
            if rows and invocation.is_json:
                Printer(Output.NDJSON).emit(rows)
            for row in () if invocation.is_json else rows:
                value = "(deleted)" if row["value"] is None else row["value"]
                click.echo(printable(f"{row['revision']}  {row['key']}  {value}"))


@examples(
    """fdn kv txn '{"then": [{"op": "put", "key": "a", "value": "1"}, {"op": "delete", "key": "b"}]}'""",
    "fdn kv txn - < move.json",
)
@command.command("txn")
@cluster_options
@click.argument("transaction")
@click.pass_obj
def txn(invocation: Invocation, /, transaction: str) -> int:
    """Run a TRANSACTION atomically: JSON with `when`, `then` and `otherwise`; - reads it from standard input.

    `when` lists conditions, each a `key` with a `value`, a `modified` revision or a `version` that it must have. If all
    hold, the operations of `then` are done, else those of `otherwise`; an `op` is `put`, `add`, `delete` or `get`.

    The exit status is 8 if a condition has failed.
    """
    try:
        given = json.loads(text_of(read_stdin(), "standard input") if transaction == "-" else transaction)
    except (ValueError, RecursionError) as error:
        raise BadRequest(f"the transaction is not JSON: {error}") from error
    if not isinstance(given, dict):
        raise BadRequest(
            "the transaction is not a JSON object", hint='expected {"when": [], "then": [], "otherwise": []}'
        )
    result = _txn(invocation, given)
    invocation.emit(result | {"rows": [[_format_entry(row) for row in rows] for rows in result["rows"]]})
    if (shown := sum(map(len, result["rows"]))) < result["count"]:
        note(f"note: {shown} of {result['count']} rows are shown; `fdn kv ls` lists all keys")
    return 0 if result["succeeded"] else Conflict.code


def _txn(invocation: Invocation, request: Mapping[str, Any]) -> dict[str, Any]:
    refuse_unused_fields(request)
    with connected(invocation) as client:
        result: dict[str, Any] = send_request(
            client, "fdn.kv.txn", {**request, "timeout_s": invocation.timeout_s * _TIMEOUT_SHARE}
        )
    return result


def _format_entry(entry: Mapping[str, Any]) -> dict[str, Any]:
    return {**entry, **value_fields(entry["value"])}


def value_fields(value: bytes | None) -> dict[str, Any]:
    """Return a stored value's output fields: its text, or hex digits and `encoding` if it is not UTF-8."""
    if value is None:
        return {"value": None}
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value": value.hex(), "encoding": "hex"}


def write_value(value: bytes, is_raw: bool) -> None:
    """Print a stored value. Unless `is_raw`, text gets a final line end."""
    is_binary = "encoding" in value_fields(value) or _CONTROL.search(value)
    write_raw(value if is_raw or is_binary or value.endswith(b"\n") else value + b"\n")
