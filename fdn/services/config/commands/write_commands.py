"""The subcommands of `fdn config` that change the live configuration of a running cluster."""

import contextlib
import json
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

import click

from fdn.cli.examples import examples
from fdn.cli.input_files import read_stdin, text_of
from fdn.cli.options import Invocation, cluster_options, duration
from fdn.cli.output import note, printable
from fdn.errors import BadRequest, ConfigError, Conflict, Error, NotFound
from fdn.services.config.commands.read_commands import (
    RELEASE,
    author,
    emit_rows,
    format_json,
    node_option,
    note_incomplete,
    request,
)
from fdn.services.config.own_settings import at_next_start
from fdn.services.config.requests import (
    ConfigWrite,
    DiffConfig,
    DropConfig,
    GetConfig,
    KeepConfig,
    LearnConfig,
    OverrideConfig,
    PromoteConfig,
    RollbackConfig,
    SetConfig,
)
from fdn.values.text import trim, unquote
from fdn.values.units import parse_share

__all__ = ("COMMANDS",)

# the closing line for each `state` of a write's reply
_OUTCOMES: Final = {
    "stable": "release {number} is in force on {nodes}",
    "trial": "release {number} is on trial on {nodes}; `fdn config history` shows the outcome",
    "reverted": "release {number} is reverted",
    "pending": "there is no majority: the change is in force on {nodes}, and merges when the cluster heals",
    "override": "the override is in force on {nodes}",
}


def share(text: str) -> float:
    """Parse an option that takes a share of the nodes, such as 0.2 or 20%."""
    try:
        number = parse_share(text)
    except ValueError:
        number = 0
    if not 0 < number < 1:
        raise click.BadParameter("expected a share above 0 and below 1, such as 0.2 or 20%")
    return number


_why = click.option("--why", default="", help="The reason, which `explain` and `history` show.")
_first = click.option("--first", type=share, help="Try it on this share of the nodes first (0.2 with --watch).")
_watch = click.option("--watch", "watch_s", type=duration, help="The length of the trial (10m with --first).")
_base = click.option("--base", type=RELEASE, help="Refuse paths that have changed since this release.")
_never = click.option("--never-take-back", is_flag=True, help="Forbid the healer to take this release back.")
_assignments = click.argument("assignments", nargs=-1, required=True, metavar="PATH=VALUE...")


@examples(
    "fdn config set shop.timeout_s=500ms shop.retries=2 --why 'slow database'",
    "fdn config set shop.batch=64 --first 20% --watch 10m",
    "fdn config set fdn.log.level=debug --node n2",
)
@click.command("set")
@cluster_options
@_assignments
@_why
@node_option
@_first
@_watch
@_base
@_never
@click.pass_obj
def set_values(invocation: Invocation, /, assignments: Sequence[str], **options: Any) -> None:
    """Make one release of all given values. The VALUE - reads standard input, which suits a secret."""
    _send_write(invocation, SetConfig(values=_parse_assignments(assignments), **options))


@examples("fdn config unset shop.timeout_s", "fdn config unset fdn.log.level --node n2")
@click.command("unset")
@cluster_options
@click.argument("paths", nargs=-1, required=True)
@_why
@node_option
@_first
@_watch
@_never
@click.pass_obj
def unset(invocation: Invocation, /, paths: Sequence[str], **options: Any) -> None:
    """Make a release without PATHS, so that their lower layers apply."""
    _send_write(invocation, SetConfig(unset=tuple(paths), **options))


@examples("fdn config edit shop --why 'sale'", "fdn config edit --base 17")
@click.command("edit")
@cluster_options
@click.argument("path", default="")
@_why
@_first
@_watch
@_never
@click.option("--base", "--release", type=RELEASE, help="Edit this release, not the stable one.")
@click.pass_obj
def edit(invocation: Invocation, /, path: str, base: int | None, **options: Any) -> None:
    """Edit the values under PATH in $EDITOR. Others' later changes stay; a change of the same path is refused."""
    reply = request(invocation, GetConfig(path=path))
    base = reply["release"] if base is None else base
    # release 0 is empty, so this difference lists all released values
    released = {it["path"]: it["after"] for it in request(invocation, DiffConfig(old=0, new=base, path=path))}
    # each path's strongest local layer, which is the first one without a time `at`
    local = {row["path"]: next(it for it in (row, *row["below"]) if not it["at"])["value"] for row in reply["values"]}
    before = local | released
    lines = [f"# Release {base}. Values are JSON or plain text. Deleting a line unsets its path."]
    text = _run_editor("\n".join((*lines, *(f"{key} = {format_json(before[key])}" for key in sorted(before)), "")))
    while text and trim(text):
        after, problems = _parse_edited(text, before)
        values = {key: value for key, value in after.items() if key not in before or value != before[key]}
        removed = sorted(released.keys() - after.keys())
        if not (values or removed or problems):
            break
        try:
            if problems:
                raise BadRequest(problems[0], hint="nothing has changed")
            _send_write(invocation, SetConfig(values=values, unset=tuple(removed), base=base, **options))
        except Error as error:
            if not _confirm_reedit(error):
                # a secret is listed by its path only
                public = {row["path"] for row in reply["values"] if not row["secret"]}
                edits = [f"{key} = {format_json(it)}" if key in public else key for key, it in values.items()]
                if edits := edits + [f"unset {key}" for key in removed]:
                    note(printable(f"note: your edit was: {', '.join(edits)}"))
                raise
            text = _run_editor(text, require_save=False)
        else:
            return
    note("nothing has changed")
    emit_rows(invocation, [])


@examples("fdn config rollback", "fdn config rollback 17 --why 'checkout fails'")
@click.command("rollback")
@cluster_options
@click.argument("release", type=RELEASE, required=False)
@_why
@click.pass_obj
def rollback(invocation: Invocation, /, release: int | None, why: str) -> None:
    """Release the values of RELEASE again. Without it, revert the trial or undo the last release."""
    _send_write(invocation, RollbackConfig(release=release, why=why))


@examples("fdn config promote", "fdn config promote --why 'checked by hand'")
@click.command("promote")
@cluster_options
@_why
@click.pass_obj
def promote(invocation: Invocation, /, why: str) -> None:
    """Give the release on trial to all nodes, without waiting for its watch."""
    _send_write(invocation, PromoteConfig(why=why))


@examples("fdn config override shop.open=false --for 30m --why 'cut off'", "fdn config override fdn.log.level=debug")
@click.command("override")
@cluster_options
@_assignments
@click.option("--for", "--ttl", "ttl_s", type=duration, default="1h", show_default=True, help="Its lifetime.")
@_why
@node_option
@click.pass_obj
def override(invocation: Invocation, /, assignments: Sequence[str], **options: Any) -> None:
    """Set temporary values above all layers, on all nodes. Without a majority, on the reachable nodes."""
    _send_write(invocation, OverrideConfig(values=_parse_assignments(assignments), **options))


@examples("fdn config keep shop.open", "fdn config keep shop --why 'still needed'")
@click.command("keep")
@cluster_options
@click.argument("path")
@_why
@click.pass_obj
def keep(invocation: Invocation, /, path: str, why: str) -> None:
    """Turn the overrides under PATH into a release."""
    _send_write(invocation, KeepConfig(path=path, why=why))


@examples("fdn config drop shop.open", "fdn config drop shop")
@click.command("drop")
@cluster_options
@click.argument("path")
@_why
@click.pass_obj
def drop(invocation: Invocation, /, path: str, why: str) -> None:
    """End the overrides under PATH."""
    invocation.emit(request(invocation, DropConfig(path=path, why=why, author=author(invocation))))


@examples("fdn config learn shop.batch --watch 5m", "fdn config learn --stop")
@click.command("learn")
@cluster_options
@click.argument("path", default="")
@click.option("--stop", is_flag=True, help="Stop learning, and revert the running experiment.")
@_first
@_watch
@click.pass_obj
def learn(invocation: Invocation, /, path: str, stop: bool, **options: Any) -> None:
    """Tune the bounded number PATH: try neighbouring values in trials, and keep those that measure better."""
    if not (path or stop):
        raise click.UsageError("give a PATH, or --stop")
    invocation.emit(request(invocation, LearnConfig(path="" if stop else path, author=author(invocation), **options)))


def _send_write(invocation: Invocation, change: ConfigWrite) -> None:
    """Send a write request, and print its changes, its outcome and the members that did not reply."""
    change.author = author(invocation)
    row = request(invocation, change)
    if invocation.is_json:
        invocation.emit(row)
    else:
        changes = row["changes"]
        if row["state"] == "reverted":  # the reply describes the trial, whose values have gone back
            sides = {"before": "after", "after": "before"}
            changes = [{sides.get(key, key): value for key, value in it.items()} for it in changes]
        emit_rows(invocation, changes, "path", "before", "after")
        nodes = ", ".join(row["nodes"]) if 0 < len(row["nodes"]) <= 8 else f"{len(row['nodes'])} nodes"
        click.echo(printable(_outcome(row).format(number=row["number"], nodes=nodes)))
    note_incomplete(row, "" if isinstance(change, OverrideConfig) else "; each checks the change before it applies it")
    for line in row["notes"]:
        note(printable(f"note: {line}"))
    if not row["nodes"] and not row["silent"]:
        raise ConfigError("no node has applied the change", hint="`fdn config drift` shows what the nodes run")


def _outcome(row: Mapping[str, Any]) -> str:
    """Return the template of a write's closing line."""
    if not row["nodes"] and row["state"] != "reverted":
        return "the change is stored, but no node has confirmed that it runs it"
    if row["state"] == "stable" and at_next_start([it["path"] for it in row["changes"]]):
        return "release {number} is stored on {nodes}"
    return _OUTCOMES[row["state"]]


def _parse_assignments(words: Sequence[str]) -> dict[str, str]:
    """Parse the arguments `PATH=VALUE...`, or `PATH VALUE`. No error quotes an argument, which may be a secret."""
    if "=" not in words[0] and (len(words) == 2 or (len(words) == 3 and words[1] == "=")):
        words = [f"{words[0]}={words[-1]}"]
    values = {}
    for position, word in enumerate(words, 1):
        path, sign, value = word.partition("=")
        if not sign or trim(path) in values:
            raise click.UsageError(f"argument {position} is not PATH=VALUE, or repeats a path")
        values[trim(path)] = _from_stdin(position) if value == "-" else _unquoted(value)
    return values


def _unquoted(value: str) -> str:
    """Strip the double quotes of `'PATH="text"'`, as the parsers of files and environment variables do."""
    inner = value[1:-1]
    return inner if value == f'"{inner}"' and '"' not in inner else value


def _from_stdin(position: int) -> str:
    """Read one value from standard input.

    Empty input is refused, so that a failed command before the pipe does not erase a secret.
    """
    if sys.stdin.isatty():
        return str(click.prompt(f"value {position}", hide_input=True, err=True))
    text = text_of(read_stdin(), "standard input").removesuffix("\n")
    if not text:
        raise click.UsageError(f"standard input has no value for argument {position}; PATH= sets empty text")
    return text


def _run_editor(text: str, *, require_save: bool = True) -> str | None:
    try:
        return click.edit(text, require_save=require_save)
    except UnicodeDecodeError:
        raise BadRequest("the edited file is not UTF-8", hint="nothing has changed; save it as UTF-8") from None


def _confirm_reedit(error: Error) -> bool:
    """Return whether the operator wants to correct a refused edit. Only a terminal is prompted."""
    if not (isinstance(error, BadRequest | ConfigError | Conflict | NotFound) and sys.stdin.isatty()):
        return False
    note(printable("; ".join(filter(None, (error.message, error.hint)))))
    return click.confirm("Edit again?", default=True, err=True)


def _parse_edited(text: str, before: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Parse the editor's text. Return the values, and an error for each invalid line. A JSON value may span lines."""
    values, problems, lines, number = dict[str, Any](), [], text.split("\n"), 0
    while number < len(lines):
        line, number = trim(lines[number]), number + 1
        if not line or line.startswith("#"):
            continue
        path, sign, plain = map(trim, line.partition("="))
        if not sign or path in values:
            problems.append(f"line {number} {'repeats a path' if sign else 'is not PATH = VALUE'}")
            continue
        # Take the value as plain text, unless it parses as JSON that only blanks or a comment follow on its last line.
        values[path], rest = unquote(plain), "\n".join((plain, *lines[number:]))
        with contextlib.suppress(ValueError, RecursionError):
            parsed, end = json.JSONDecoder().raw_decode(rest)
            if re.match(r"([ \t]+#.*|[ \t]*)$", rest[end:], re.MULTILINE):
                # Only the field's type can tell whether 1.10 is a number, a version or a password.
                is_text = isinstance(parsed, int | float) and isinstance(before.get(path), str | None)
                values[path] = rest[:end] if is_text else parsed
                number += rest.count("\n", 0, end)
    return values, problems


COMMANDS: Final = (set_values, unset, edit, rollback, promote, override, keep, drop, learn)
