"""`fdn heal`: the healer's plan and history, and the switches of its remedies."""

import sys
import time
from typing import Final

import click

from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options, operator_name
from fdn.cli.output import printable
from fdn.runtime.parts.trends import rough_duration
from fdn.services.healing.requests import (
    DisableHealing,
    EnableHealing,
    HealingPolicy,
    HealingStep,
    ReadHealingHistory,
    ReadHealingPlan,
)
from fdn.services.healing.settings import REMEDY_KINDS, remedy_kinds
from fdn.system_requests.typed import plain

__all__ = ("command",)

_PLAN_TIMEOUT_S: Final = 20.0
_kinds = click.argument(
    "kinds",
    metavar="[KIND]...",
    nargs=-1,
    shell_complete=lambda context, parameter, typed: [it for it in (*REMEDY_KINDS, "all") if it.startswith(typed)],
)
_why = click.option("--why", default="", help="The reason, for the journal.")


@examples("fdn heal plan", "fdn heal history", "fdn heal enable restart", "fdn heal disable")
@click.group("heal")
def command() -> None:
    """Show what the healer would do, and turn its remedies on or off."""


@examples("fdn heal plan", "fdn heal plan --json")
@command.command("plan")
@cluster_options
@click.pass_obj
def plan(invocation: Invocation, /) -> None:
    """Show what would be done now, why, what is ruled out, and what should change by when.

    The first use starts the dry run, which `fdn heal history` reports. It changes nothing else.
    """
    with connected(invocation) as client:
        found = send_request(client, ReadHealingPlan(watch=True), timeout=max(_PLAN_TIMEOUT_S, invocation.timeout_s))
    if invocation.is_json:
        invocation.emit(plain(found))
        return
    lines = [f"{_state(found.policy)}; the budget allows {found.budget_text}"]
    # Here and below, `[line] * condition` adds the line only if the condition is true.
    lines += [f"stopped: {found.stopped}"] * bool(found.stopped)
    if (running := found.running) is not None:
        lines += _lines(running, f"action {running.number} runs since {_clock(running.at)}")
    for step in found:
        readiness = "is next" if step.enabled else f"would run after `fdn heal enable {step.remedy}`"
        lines += _lines(step, f"waits: {step.obstacle}" if step.obstacle else readiness)
    _write([*lines, *["nothing to do"] * (not found and running is None)])


@examples("fdn heal history", "fdn heal history restart --limit 5 --json")
@command.command("history")
@cluster_options
@click.option("--limit", type=click.IntRange(1), default=20, show_default=True, help="The number of actions to list.")
@_kinds
@click.pass_obj
def history(invocation: Invocation, /, limit: int, kinds: tuple[str, ...]) -> None:
    """Show what the healer has done, and what disabled remedies would have done."""
    query = ReadHealingHistory(remedy_kinds(kinds), limit, watch=True)
    with connected(invocation) as client:
        found = send_request(client, query)
    if invocation.is_json:
        invocation.emit(plain(found))
        return
    lines = [f"the healer {found.summary}", *(f"  {kind}: {text}" for kind, text in found.remedies.items())]
    for it in found:
        lines += ["", f"{it.number}  {_clock(it.at)}  {it.outcome}  {'' if it.enabled else 'would '}{it.action}"]
        lines += [f"  why:    {it.why}", *[f"  result: {it.result}"] * bool(it.result)]
        for label, side in (("with", it.with_remedy), ("without", it.without_remedy)):
            lines += [f"  {label} the remedy: {side} on {', '.join(side.nodes)}"] if side and side.calls else []
    _write(lines)


@examples(
    "fdn heal enable restart", "fdn heal enable eject rollback --why 'right for two weeks'", "fdn heal enable all"
)
@command.command("enable")
@cluster_options
@_why
@_kinds
@click.pass_obj
def enable(invocation: Invocation, /, why: str, kinds: tuple[str, ...]) -> None:
    """Turn remedies on. All are off by default.

    KIND is restart, rollback, repair, replace, eject, drift or all. Without a KIND, only the dry run starts.
    """
    _change_policy(invocation, EnableHealing(remedy_kinds(kinds), operator_name(), why))


@examples("fdn heal disable", "fdn heal disable restart --why maintenance")
@command.command("disable")
@cluster_options
@_why
@_kinds
@click.pass_obj
def disable(invocation: Invocation, /, why: str, kinds: tuple[str, ...]) -> None:
    """Turn remedies off. Without a KIND, turn everything off.

    Ejected instances return at once. A restart that has begun goes on.
    """
    _change_policy(invocation, DisableHealing(remedy_kinds(kinds), operator_name(), why))


def _change_policy(invocation: Invocation, request: EnableHealing | DisableHealing) -> None:
    with connected(invocation) as client:
        policy = send_request(client, request)
    if invocation.is_json:
        invocation.emit(plain(policy))
    else:
        _write([_state(policy)])


def _state(policy: HealingPolicy) -> str:
    if not policy.watching:
        return "healing is off"
    return f"enabled: {', '.join(policy.enabled)}" if policy.enabled else "dry run: no remedy is enabled"


def _lines(step: HealingStep, state: str) -> list[str]:
    return [
        "",
        f"{step.remedy}  {step.action}",
        f"  why:    {step.why}",
        *(f"  not:    {it}" for it in step.ruled_out),
        f"  expect: within {rough_duration(step.within_s)}, {step.expect}",
        f"  undo:   {step.undo or 'none'}",
        f"  state:  {state}",
    ]


def _clock(at: float) -> str:
    is_today = time.localtime(at)[:3] == time.localtime()[:3]
    return time.strftime("%H:%M:%S" if is_today else "%Y-%m-%d %H:%M:%S", time.localtime(at))


def _write(lines: list[str]) -> None:
    sys.stdout.write("".join(f"{printable(line)}\n" for line in lines))
