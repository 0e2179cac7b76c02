"""`fdn alerts`: list, acknowledge, silence and test the cluster's alerts.

The commands query the *notifier*, the node that evaluates alerts and sends notifications. The alerts and events in its
replies have the fields of `Alert` and `AlertEvent` in `fdn.services.alerts.alert_ledger`.
"""

import os
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import click

from fdn.cli.cluster_queries import echo, format_clock
from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options, long_duration
from fdn.cli.output import Column, note, printable
from fdn.cli.time_options import time_option, wall_time
from fdn.services.alerts.requests import (
    AckAlerts,
    AlertHistory,
    ListAlerts,
    NotifierRequest,
    SilenceAlerts,
    TryOutputs,
)
from fdn.values.text import unquote

if TYPE_CHECKING:
    from fdn.services.alerts.outputs import AlertOutputs
    from fdn.settings import Settings

__all__ = ("checked_outputs", "command")

# Added to the request's timeout for `fdn alerts test`, in which the notifier waits for its outputs.
_TEST_TIMEOUT_S: Final = 65.0
_comment: Final = click.option("-m", "--comment", default="", help="A note for the history.")


@examples("fdn alerts ls", "fdn alerts silence n3 --for 2h")
@click.group("alerts")
def command() -> None:
    """List, acknowledge, silence and test the cluster's alerts."""


@examples("fdn alerts ls", "fdn alerts ls --json")
@command.command("ls")
@cluster_options
@click.pass_obj
def ls(invocation: Invocation, /) -> None:
    """List the open alerts, the worst first.

    Each alert has its reason and a command to run next. An alert that another one explains is a line below it.
    """
    reply = _query_notifier(invocation, ListAlerts())
    notes = [f"no answer from {name} ({why})" for name, why in reply["missing"].items() if why != "dead"]
    notes += [f"the output {name} fails: {error}" for name, error in reply["outputs"].items() if error]
    notes += [f"the alert {name} cannot fire: {problem}" for name, problem in reply["problems"].items()]
    if not reply["evaluated_at"]:
        notes.append("the node that answered has not evaluated yet; the list may be out of date")
    for text in notes:
        note(printable(f"note: {text}"))
    if invocation.is_json:
        invocation.emit(reply["alerts"])
        return
    for alert in reply["alerts"]:
        # `under` is the id of the alert that explains this one
        if alert["under"]:
            echo(f"  also: {alert['text']} ({alert['id']})")
            continue
        echo(f"{alert['state']}  {alert['severity']}  {alert['id']}  {_status_line(alert)}", f"  {alert['text']}")
        if alert["reason"]:
            echo(f"  why:  {alert['reason']}")
        echo(f"  look: {alert['look']}")
    if not reply["alerts"]:
        echo("no alerts")


@examples("fdn alerts ack error_budget:orders -m 'rolling back'", "fdn alerts ack node_gone:n3 --close")
@command.command("ack")
@cluster_options
@click.argument("match")
@_comment
@click.option("--close", is_flag=True, help="End the alert, as for a node that will not return.")
@click.pass_obj
def ack(invocation: Invocation, /, match: str, comment: str, close: bool) -> None:
    """Record that you take care of an alert.

    MATCH is an alert's id, name, node or service, and may contain *.
    """
    reply = _query_notifier(invocation, AckAlerts(unquote(match), _user(), comment, close=close))
    invocation.emit(reply["alerts"], *map(Column, ("id", "state", "acked_by", "text")))


@examples("fdn alerts silence n3 --for 2h -m 'new disk'", "fdn alerts silence n3 --end", "fdn alerts silence")
@command.command("silence")
@cluster_options
@click.argument("match", required=False)
@click.option("--for", "for_s", type=long_duration, help="The length of the silence (default 1h).")
@click.option("--end", is_flag=True, help="End the silence.")
@_comment
@click.pass_obj
def silence(invocation: Invocation, /, match: str | None, for_s: float | None, end: bool, comment: str) -> None:
    """Hold back notifications for a time, or list the silences.

    MATCH is an alert's id, name, node or service, and may contain *. An alert that outlasts the silence is sent then.
    """
    if end and for_s is not None:
        raise click.UsageError("give either --for or --end")
    if match is not None:
        # A silence of 0 seconds ends the existing one.
        seconds = 0 if end else 3600 if for_s is None else for_s
        reply = _query_notifier(invocation, SilenceAlerts(unquote(match), _user(), comment, for_s=seconds))
        note(f"note: open alerts that match: {len(reply['alerts'])}")
    elif end or for_s is not None or comment:
        raise click.UsageError("give MATCH; '*' selects all alerts")
    else:
        reply = _query_notifier(invocation, ListAlerts())
    invocation.emit(reply["silences"], Column("match"), Column("until", show=_time), Column("by"), Column("comment"))


@examples("fdn alerts test")
@command.command("test")
@cluster_options
@click.pass_obj
def try_outputs(invocation: Invocation, /) -> int:
    """Send a test notification to every output.

    The notifier sends to its log, webhook and Alertmanager. No request makes a node start a process, so this command
    runs the `alerts.command` of the local settings itself. Exit status 1 when an output fails.
    """
    from fdn.services.alerts.outputs import make_test_event

    run = checked_outputs(invocation.load().settings).senders.get("command")
    outputs = _query_notifier(invocation, TryOutputs())["outputs"]
    if run is not None:
        try:
            run(make_test_event(time.time()))
            outputs["command"] = ""
        except OSError as error:
            outputs["command"] = str(error)
    # an output's text is its error, empty after a success, or None if the notifier has skipped the output
    skipped = {"status": "skipped", "detail": "run this command with the notifier's settings"}
    rows = [
        {"output": name, **(skipped if text is None else {"status": "failed" if text else "ok", "detail": text})}
        for name, text in outputs.items()
    ]
    invocation.emit(rows)
    return int(any(outputs.values()))


@examples("fdn alerts history", "fdn alerts history orders --since 7d --json")
@command.command("history")
@cluster_options
@click.argument("match", default="*")
@time_option("--since")
@click.option("-n", "--limit", type=click.IntRange(1, 2000), default=100, help="Entries to list (default 100).")
@click.pass_obj
def history(invocation: Invocation, /, match: str, since: str | None, limit: int) -> None:
    """Show what fired, resolved and was sent, the oldest first.

    MATCH is an alert's id, name, node or service, and may contain *.
    """
    with connected(invocation) as client:
        oldest = wall_time(client, "--since", since) or 0.0
    events = _query_notifier(invocation, AlertHistory(unquote(match), oldest, limit))["history"]
    if len(events) == limit:
        note(f"note: the last {limit} entries are shown; --limit shows more")
    for event in () if invocation.is_json else events:
        notes = event["comment"], "perhaps twice" * event["perhaps_twice"], "delivery pending" * event["due"]
        event |= {"alert": event["alert"]["id"], "text": "; ".join(filter(None, (event["alert"]["text"], *notes)))}
    invocation.emit(events, Column("at", "TIME", show=_time), *map(Column, ("event", "alert", "by", "told", "text")))


def checked_outputs(settings: "Settings") -> "AlertOutputs":
    """Return the outputs of the local settings.

    Raises:
        ConfigError: An output, a rule or a pattern would fail a node's start.
    """
    from fdn.services.alerts.outputs import AlertOutputs
    from fdn.services.alerts.rules import load_rules

    # Called only to raise `ConfigError` for an invalid rule or pattern.
    load_rules(settings.section("alerts"))
    return AlertOutputs(settings.section("alerts"), settings.cluster, time.time)


def _query_notifier(invocation: Invocation, query: NotifierRequest) -> dict[str, Any]:
    """Send a request to the notifier, and print a note if alerting or storage is degraded."""
    with connected(invocation) as client:
        timeout_s = invocation.timeout_s + (_TEST_TIMEOUT_S if isinstance(query, TryOutputs) else 0)
        reply = send_request(client, query, timeout=timeout_s)
    if not reply["notifier"]:
        note(
            'note: no notifier runs, so alerts are evaluated only on request; set alerts.notify = "always" or an output'
        )
    elif reply.get("perhaps_twice"):
        note(printable(f"note: {reply['notifier']} has no majority, and sends alerts perhaps twice"))
    if reply.get("stored") is False:
        note("note: this change is only in the memory of the node that evaluates")
    return reply


def _status_line(alert: Mapping[str, Any]) -> str:
    """Return an alert's status as one line: its start, notification, acknowledgement, silence and recovery."""
    facts = (
        f"since {_time(alert['since'])}",
        alert["told_by"] and f"told by {alert['told_by']}",
        alert["perhaps_twice"] and "perhaps twice",
        alert["acked_by"] and f"acknowledged by {alert['acked_by']}",
        alert["silenced"] and "silenced",
        alert["state"] == "firing" and alert["absent_since"] and f"recovering since {_time(alert['absent_since'])}",
    )
    return ", ".join(filter(None, facts))


def _time(at: float) -> str:
    """Format a wall time without its fraction of a second."""
    return format_clock(at).rpartition(".")[0]


def _user() -> str:
    return os.environ.get("USER") or os.environ.get("LOGNAME") or f"uid {os.getuid()}"
