"""`fdn acl`: manages the permissions of a cluster that has keys."""

from pathlib import Path
from typing import Final

import click

from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.keys import changing, folder_option, key_folder, refuse_bad_lines
from fdn.cli.options import Invocation, cluster_options, output_options
from fdn.cli.output import Column, note
from fdn.errors import BadRequest, NotFound
from fdn.keys.key_files import AUTHORIZED
from fdn.keys.rule_validation import rule_doubt, rule_error
from fdn.keys.rules import ACTS, DEFAULTS, EVERYTHING, Rule

__all__ = ("command",)

_COLUMNS: Final = (Column("effect"), Column("who"), Column("act"), Column("what"))
_acts = click.Choice([*ACTS, EVERYTHING])


@examples("fdn acl set allow shop call 'billing.>'", "fdn acl check shop call billing.charge")
@click.group("acl")
def command() -> None:
    """Manage the permissions of a cluster that has keys.

    A deny rule overrides every allow rule. If no rule matches, nodes are allowed and clients are denied. The rules are
    in the file `authorized` beside the keys. If the settings name a cluster, each change is committed there.
    """


@examples("fdn acl ls", "fdn acl ls shop --json")
@command.command("ls")
@output_options
@folder_option
@click.argument("name", required=False)
@click.pass_obj
def ls(invocation: Invocation, /, name: str | None, folder: Path | None) -> None:
    """List the rules, or those about NAME; the built-in defaults come last."""
    keys = key_folder(invocation, folder)
    authorized = keys.authorized()
    rules, defaults = authorized.rules.all, tuple(DEFAULTS.values())
    if name is not None:
        entries = authorized.entries_of(name)
        if not entries:
            raise _no_key_error(name)
        rules, defaults = tuple(authorized.rules.applying_to(entries[0].role, name)), (DEFAULTS[entries[0].role],)
    invocation.emit([rule._asdict() for rule in (*rules, *defaults)], *_COLUMNS)
    refuse_bad_lines(keys)


@examples(
    "fdn acl set allow shop call 'billing.>'",
    "fdn acl set allow @client subscribe 'prices.>'",
    "fdn acl set deny n3 admin topology.set",
    "fdn acl set default shop call 'billing.>'",
)
@command.command("set")
@cluster_options
@folder_option
@click.argument("effect", type=click.Choice(["allow", "deny", "default"]))
@click.argument("who")
@click.argument("act", type=_acts)
@click.argument("what")
@click.pass_obj
def set_(invocation: Invocation, /, effect: str, who: str, act: str, what: str, folder: Path | None) -> None:
    """Allow or deny WHO to do ACT to WHAT; `default` removes the rule.

    WHO is a name, or @client or @node. WHAT is a pattern: `*` is one part, `>` at the end the rest. Its parts are
    joined by dots (call, serve, publish, subscribe, admin) or slashes (read, write, and hold, as in lock/nightly).
    """
    rule = _parse_rule("allow" if effect == "default" else effect, who, act, what)
    if effect != "default" and (cause := rule_error(rule)):
        raise BadRequest(cause, hint="`fdn acl set --help` has examples")
    with changing(invocation, folder, grants=effect == "allow") as keys:
        keys.set_rule(rule, remove=effect == "default")
    if not who.startswith("@") and not keys.authorized().entries_of(rule.who):
        note(f"{who} has no key yet")
    if effect != "default" and (
        hint := rule_doubt(rule, [it.name for it in keys.authorized().entries]) or _scope(rule)
    ):
        note(hint)
    invocation.emit(rule._asdict() | {"effect": effect}, *_COLUMNS)


@examples(
    "fdn acl check shop billing.charge",
    "fdn acl check shop call billing.charge",
    "fdn acl check shop read config/prices --json",
)
@command.command("check")
@output_options
@folder_option
@click.argument("who")
@click.argument("act_and_what", metavar="[ACT] WHAT", nargs=-1, required=True)
@click.pass_obj
def check(invocation: Invocation, /, who: str, act_and_what: tuple[str, ...], folder: Path | None) -> int:
    """Show the permissions of WHO on WHAT, or check one ACT, with the deciding rule. Exit status 7 if denied.

    ACT is one of call, serve, publish, subscribe, read, write, hold and admin.
    """
    *acts, what = act_and_what
    if len(acts) > 1 or not set(acts) <= set(ACTS):
        raise BadRequest(f"{' '.join(acts)} is not a valid ACT", hint=f"give one of {', '.join(ACTS)}, or none")
    keys = key_folder(invocation, folder)
    authorized = keys.authorized()
    rules = {act: authorized.deciding_rule(who, act, what) for act in acts or ACTS}
    rows = [{"act": act, "allowed": rule.effect == "allow", "rule": str(rule)} for act, rule in rules.items() if rule]
    # Without rows, WHO has no key. An invalid line of the file may explain that, or may act as a deny rule.
    if not rows or any(
        rule.effect == "deny" and rule_error(rule)
        for rule in authorized.rules.applying_to(authorized.entries_of(who)[0].role, who)
    ):
        refuse_bad_lines(keys)  # the result depends on an invalid line of the file
    for message in authorized.refused:
        note(f"{keys.path / AUTHORIZED}: {message}")
    if not rows:
        raise _no_key_error(who)
    if acts:
        invocation.emit({key: value for key, value in rows[0].items() if key != "act"})
    else:
        invocation.emit(rows, Column("act"), Column("allowed"), Column("rule"))
    return ExitCode.OK if any(row["allowed"] for row in rows) else ExitCode.DENIED


def _scope(rule: Rule) -> str:
    """Return what a deny rule leaves allowed, if that depends on the services, which this command does not know."""
    stem, _, last = rule.what.rpartition(".")
    if rule.effect == "deny" and rule.act == "call" and not stem and last not in ("*", ">"):
        return f"`{rule}` covers only a function; for the methods of a class or an actor, deny '{last}.*'"
    if rule.effect == "deny" and rule.act == "serve" and stem not in ("", "fdn.task") and last in ("*", ">"):
        return f"`{rule}` does not cover the service {stem} itself; for that service, deny '{stem}'"
    return ""


def _parse_rule(effect: str, who: str, act: str, what: str) -> Rule:
    try:
        return Rule.parse(f"{effect} {who} {act} {what}")
    except ValueError as error:
        raise BadRequest(str(error), hint="`fdn acl set --help` has examples") from None


def _no_key_error(name: str) -> NotFound:
    return NotFound(f"{name!r} has no key here", hint="`fdn keys ls` lists the names with a key")
