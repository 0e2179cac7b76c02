"""The subcommands of `fdn config` that read the live configuration of a running cluster."""

import contextlib
import functools
import json
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

import click

from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options, long_duration
from fdn.cli.output import Column, Output, Printer, note, printable
from fdn.cli.watch_loop import retry_read
from fdn.errors import Error, NotFound, Unreachable
from fdn.services.config.requests import (
    ConfigDrift,
    ConfigHistory,
    ConfigQuery,
    ConfigStatus,
    ConfigWrite,
    DiffConfig,
    ExplainConfig,
    FixConfig,
    GetConfig,
    RevealConfig,
    SuggestConfig,
    shortened_reason,
)
from fdn.settings.config_file import field_of
from fdn.values.units import format_duration

__all__ = (
    "COMMANDS",
    "RELEASE",
    "author",
    "emit_rows",
    "explain",
    "format_json",
    "node_option",
    "note_incomplete",
    "request",
)

RELEASE: Final = click.IntRange(0, 2**32 - 1)
node_option = click.option("--node", default="", metavar="NAME", help="Address only this node.")
# the columns that hold a configuration value, and are shown as JSON
_VALUES: Final = ("value", "before", "after", "running", "expected")
_ORIGIN: Final = ("value", "layer", "source", "author", "why")


def request(invocation: Invocation, message: ConfigQuery | ConfigWrite) -> Any:
    """Send one `fdn.config.*` request."""
    with connected(invocation) as client:
        return _send_request(client, message)


def author(invocation: Invocation) -> str:
    """Return the user and host that run this command."""
    import socket

    return f"{invocation.env.get('USER') or invocation.env.get('LOGNAME') or 'operator'}@{socket.gethostname()}"


def format_json(value: Any) -> str:
    """Return a value as JSON on one line."""
    return json.dumps(value, ensure_ascii=False)


def emit_rows(invocation: Invocation, rows: Sequence[Mapping[str, Any]], *keys: str) -> None:
    """Print a table, if there are rows. A missing value is a dash."""
    if invocation.is_json:
        invocation.emit(rows)
    elif rows:
        invocation.emit([{key: _cell(key, row) for key in keys} for row in rows], *map(Column, keys))


def note_incomplete(reply: Mapping[str, Any], consequence: str = "") -> None:
    """Print notes about an incomplete reply: members that did not reply, or a node that has not met its cluster."""
    if reply.get("cut_off"):
        note("note: the node has not met its cluster, so it shows the defaults instead of the cluster's release")
    if silent := reply["silent"]:
        note(printable(f"note: no answer from {', '.join(silent)}{consequence}"))


def explain(invocation: Invocation, path: str, node: str) -> None:
    """Print the value of a path, and all its layers."""
    row = request(invocation, ExplainConfig(path=path, node=node))
    if invocation.is_json:
        invocation.emit({"key": path} | row)
        return
    signs = {"gt": ">", "ge": ">=", "lt": "<", "le": "<=", "unit": "in", "eventual": "merged by", "choices": "one of"}
    facts = [row["type"], *(f"{sign} {row[key]}" for key, sign in signs.items() if key in row)]
    click.echo(printable(f"{path} = {format_json(row['value'])} on {row['node']} ({', '.join(facts)})"))
    for key in ("description", "note"):
        if key in row:
            click.echo(printable(row[key]))
    emit_rows(invocation, [row, *row["below"]], "layer", "value", "source", "author", "at", "why")


@examples("fdn config get", "fdn config get shop.timeout_s", "fdn config get shop.api_key --reveal")
@click.command("get")
@cluster_options
@node_option
@click.argument("path", default="")
@click.option("--reveal", is_flag=True, help="Print a secret. With keys, this needs the rule `admin secrets.PATH`.")
@click.pass_obj
def get(invocation: Invocation, /, path: str, node: str, reveal: bool) -> None:
    """Print the running value of PATH, or list the values under it. The section `fdn` holds a node's settings."""
    if reveal:
        rows = [{"path": path, "value": request(invocation, RevealConfig(path=path, node=node))}]
    else:
        try:
            reply = request(invocation, GetConfig(path=path, node=node))
        except (NotFound, Unreachable) as error:
            # A setting named without its prefix, such as `log.level`, is tried again as `fdn.log.level`.
            if field_of(path) is None:
                raise
            if isinstance(error, Unreachable):
                error.hint = f"`fdn config explain {path}` reads this setting without a node"
                raise
            reply = request(invocation, GetConfig(path=(path := f"fdn.{path}"), node=node))
        note_incomplete(reply)
        rows = reply["values"]
    if not rows:
        note("no node declares an fdn.Config; `fdn config get fdn` lists a node's own settings")
    # a table for a prefix; the bare value if `path` names exactly one field
    if not rows or rows[0]["path"] != path:
        emit_rows(invocation, rows, "path", *_ORIGIN)
    elif invocation.is_json:
        invocation.emit(rows[0])
    else:
        value = rows[0]["value"]
        text = value if isinstance(value, str) else format_json(value)
        # a pipe gets the value unchanged; `color=True` stops click from stripping escape sequences
        click.echo("\n".join(map(printable, text.split("\n"))) if sys.stdout.isatty() else text, color=True)


@examples("fdn config status", "fdn config status --json")
@click.command("status")
@cluster_options
@click.pass_obj
def status(invocation: Invocation, /) -> None:
    """Show the release that each node runs, the trial, and the overrides."""
    reply = request(invocation, ConfigStatus())
    if invocation.is_json:
        invocation.emit(reply)
        return
    emit_rows(invocation, reply["nodes"], "node", "release", "digest")
    lines = [f"release {reply['release']} is stable" if reply["release"] else "there is no stable release"]
    if trial := reply["trial"]:
        ends = _time(trial["at"] + trial["watch_s"])
        if trial["evidence"]:
            ends = f"`fdn config promote` or `fdn config rollback`, because it has halted: {trial['evidence']}"
        lines.append(f"release {trial['release']} is on trial on {', '.join(trial['nodes']) or 'no node'} until {ends}")
    lines += [f"{reply['learning']} is being learned"] if reply["learning"] else []
    lines += [f"{it['path']} = {format_json(it['value'])} waits for a majority" for it in reply["pending"]]
    for line in (*lines, *_override_lines(reply)):
        click.echo(printable(line))


@examples("fdn config history", "fdn config history shop.timeout_s --limit 5")
@click.command("history")
@cluster_options
@click.argument("path", default="")
@click.option("--limit", type=click.IntRange(1, 10_000), default=20, show_default=True, help="Releases to list.")
@click.pass_obj
def history(invocation: Invocation, /, path: str, limit: int) -> None:
    """List the releases that changed PATH, newest first, with the evidence of trials and both values of merges."""
    rows = request(invocation, ConfigHistory(path=path, limit=limit))
    if not rows:
        _note_unknown_path(invocation, path)
    if len(rows) == limit:
        note(f"note: the last {limit} releases are shown; --limit shows more")
    if invocation.is_json:
        invocation.emit(rows)
        return
    if not rows:
        note(printable(f"no release has changed {path}") if path else "there is no release; `fdn config set` makes one")
    for row in rows:
        title = f"release {row['number']}  {row['state']}  {_time(row['at'])}  {row['author']}  "
        title += _one_line(row["why"])
        title += "  (never taken back)" if row.get("never_take_back") else ""
        lines = [f"{it['path']}: {_format_side(it, 'before')} -> {_format_side(it, 'after')}" for it in row["changes"]]
        for it in row["conflicts"]:
            sides = f"cluster {_format_side(it, 'ours')}, cut-off side {_format_side(it, 'theirs')}"
            lines.append(f"conflict at {it['path']}: {sides}; {it['policy']} kept {_format_side(it, 'kept')}")
        click.echo("\n  ".join(map(printable, filter(None, (title.rstrip(), *lines, _one_line(row["evidence"]))))))


@examples("fdn config diff", "fdn config diff 17 18")
@click.command("diff")
@cluster_options
@click.argument("old", type=RELEASE, required=False)
@click.argument("new", type=RELEASE, required=False)
@click.pass_obj
def diff(invocation: Invocation, /, old: int | None, new: int | None) -> None:
    """Show the changes from release OLD to NEW. NEW defaults to the stable release, and OLD to the one before."""
    rows = request(invocation, DiffConfig(old=old, new=new))
    if not rows:
        note("no value differs")
    emit_rows(invocation, rows, "path", "before", "after")


@examples("fdn config watch", "fdn config watch shop --json")
@click.command("watch")
@cluster_options
@node_option
@click.argument("path", default="")
@click.option("--count", type=click.IntRange(1), help="End after this number of lines.")
@click.pass_obj
def watch(invocation: Invocation, /, path: str, node: str, count: int | None) -> None:
    """Print the running values under PATH, then each change, until Ctrl-C."""
    token, seen, lines = "", dict[str, Any](), 0
    with connected(invocation, reconnect=True) as client:
        while True:
            # with a token, the request is a long poll that waits for a change
            read = functools.partial(_send_request, client, GetConfig(path=path, node=node, after=token))
            reply = retry_read(read, NotFound) if token else read()
            token = reply["token"]
            for row in reply["values"]:
                if seen.get(row["path"]) != (origin := (row["value"], row["layer"], row["at"])):
                    seen[row["path"]] = origin
                    if invocation.is_json:
                        Printer(Output.NDJSON).emit([row])
                    else:
                        why = _one_line(", ".join(filter(None, (row[key] for key in _ORIGIN[1:]))))
                        click.echo(printable(f"{row['path']} = {format_json(row['value'])}  ({why})"))
                    if (lines := lines + 1) == count:
                        return


@examples("fdn config drift", "fdn config drift shop --fix", "fdn config drift --unread 7d")
@click.command("drift")
@cluster_options
@click.argument("path", default="")
@click.option(
    "--fix", is_flag=True, help="Reload drifting nodes; release the majority's value where they still differ."
)
@click.option("--unread", type=long_duration, help="List the paths without a read for this time (default 60d).")
@click.pass_obj
def drift(invocation: Invocation, /, path: str, fix: bool, unread: float | None) -> int:
    """Name each node and path that runs an unexpected value. Exit status 9 on drift or a silent node."""
    fixed = request(invocation, FixConfig(path=path, author=author(invocation)))["fixed"] if fix else []
    reply = request(invocation, ConfigDrift(path=path, unread_s=unread))
    reply |= {"fixed": fixed, "overrides": request(invocation, ConfigStatus())["overrides"]}
    if invocation.is_json:
        invocation.emit(reply)
    else:
        emit_rows(invocation, reply["drift"], "node", "path", "running", "expected", "reason")
        lines = [f"mended {it['path']} on {it['node']}" for it in fixed] + ([] if reply["drift"] else ["no drift"])
        for it in reply["unread"]:
            since = f" for {format_duration(it['unread_s'])}" if it["unread_s"] else ""
            lines.append(f"unread: {it['path']}: {it['reason']}{since}")
        for line in (*lines, *_override_lines(reply)):
            click.echo(printable(line))
    if not reply["drift"]:
        _note_unknown_path(invocation, path)
    note_incomplete(reply)
    return ExitCode.DEGRADED if reply["drift"] or reply["silent"] else ExitCode.OK


@examples("fdn config suggest", "fdn config suggest shop.batch --json")
@click.command("suggest")
@cluster_options
@click.argument("path", default="")
@click.pass_obj
def suggest(invocation: Invocation, /, path: str) -> None:
    """Show the experiments with PATH, and the value to try next. It changes nothing."""
    path = path or request(invocation, ConfigStatus())["learning"]
    if not path:
        raise click.UsageError("no path is being learned; name a PATH that is a bounded number")
    reply = request(invocation, SuggestConfig(path=path))
    if invocation.is_json:
        invocation.emit(reply)
        return
    emit_rows(invocation, reply["experiments"], "load", "before", "tried", "kept", "evidence")
    advice = "no neighbouring value was better" if reply["next"] is None else f"try {reply['next']} next"
    click.echo(f"{path} = {reply['value']} at {reply['calls_per_s']:g} calls a second and node: {advice}")
    if not reply["experiments"]:
        note(f"note: nothing is measured yet; `fdn config learn {path}` runs the experiments")


def _send_request(client: Any, message: ConfigQuery | ConfigWrite) -> Any:
    """Send a request of the live configuration, and return its plain reply."""
    # below the client's own timeout, so that the node's reply or error arrives first
    message.timeout_s = 0.8 * client.timeout
    if isinstance(message, ConfigWrite):
        message.why = shortened_reason(message.why)
    return send_request(client, message.NAME, message.to_payload())


def _note_unknown_path(invocation: Invocation, path: str) -> None:
    """Print a note if no node declares the path that a report is limited to."""
    if not path:
        return
    with contextlib.suppress(Error):  # the report stands without the note
        try:
            request(invocation, GetConfig(path=path))
        except NotFound as error:
            note(printable(f"note: {error.message}; {error.hint}"))


def _override_lines(reply: Mapping[str, Any]) -> list[str]:
    """Return one line for each override, with the commands that keep or discard it."""
    return [
        f"override {it['path']} = {format_json(it['value'])} on {', '.join(it['nodes'])}"
        f"{' and all other nodes with fdn 0.6 or later' if it.get('is_cluster_wide') else ''} by {it['author']} "
        f"{'ends' if it['active'] else 'ended'} {_time(it['ends_at'])}: `fdn config keep {it['path']}`, or `drop`"
        for it in reply["overrides"]
    ]


def _cell(key: str, row: Mapping[str, Any]) -> Any:
    if key in _VALUES and key in row:
        return format_json(row[key])
    if key == "why" and row.get(key):
        return _one_line(row[key])
    return _time(row[key]) if key == "at" and row[key] else None if row.get(key) == "" else row.get(key)


def _one_line(text: str) -> str:
    return " ".join(filter(None, text.replace("\t", " ").splitlines()))


def _format_side(row: Mapping[str, Any], key: str) -> str:
    """Format one value of a change or conflict, such as `before` or `theirs`."""
    return format_json(row[key]) if key in row else "(unset)"


def _time(at: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(at))


COMMANDS: Final = (get, status, history, diff, watch, drift, suggest)
