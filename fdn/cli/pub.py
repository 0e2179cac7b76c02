"""`fdn pub`: publish events from the command line."""

from typing import Any

import click

from fdn.cli.call_payloads import header_option, items_of, items_option, key_option, priority_option, read_payload
from fdn.cli.connection import connected
from fdn.cli.decimals import note_rounded
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options

__all__ = ("command",)


@examples(
    "fdn pub orders.eu.created '{\"id\": 7}'",
    "fdn pub orders.eu.created @order.json -H tenant:blue",
    "fdn pub load.test --count 1000",
    "fdn pub orders.eu.created @order.json --delivery at_least_once",
    "tail -f orders.ndjson | fdn pub orders.eu.created --items -",
)
@click.command("pub")
@cluster_options
@click.argument("subject")
@click.argument("body", required=False)
@click.argument("fields", nargs=-1, metavar="[NAME=VALUE]...")
@header_option
@key_option
@priority_option
@items_option
@click.option("--count", default=1, type=click.IntRange(min=1), help="Number of times to publish the event.")
@click.option("--bytes", "as_bytes", is_flag=True, help="Send BODY as raw bytes, not JSON.")
@click.option(
    "--delivery",
    type=click.Choice(["at_least_once", "effectively_once"]),
    help="Return once the node has accepted responsibility for delivering each event.",
)
@click.option("--id", "event_id", help="A durable stream stores events with one id once within its window.")
@click.option("--durable", is_flag=True, help="Fail unless a durable stream stores the event.")
@click.pass_obj
def command(
    invocation: Invocation,
    /,
    subject: str,
    body: str | None,
    fields: tuple[str, ...],
    headers: dict[str, str] | None,
    items: str | None,
    count: int,
    as_bytes: bool,
    delivery: str | None,
    key: str | None,
    priority: int,
    event_id: str | None,
    durable: bool,
) -> None:
    """Publish events.

    SUBJECT is tokens joined by dots. BODY is the payload as JSON; @FILE reads it from a file, - from standard input.
    With --items each line is the payload of one event. Every subscriber gets the event, at most once unless you set
    --delivery. A subject without subscribers is not an error.

    NAME=VALUE fields in place of BODY make a map. A VALUE that is not JSON is text, and so is a plain word as BODY.
    """
    if items is not None and (body is not None or count > 1 or as_bytes):
        raise click.UsageError("--items gives the payloads: leave BODY, --count and --bytes out")
    if items is not None and event_id is not None:
        raise click.UsageError("--id names one event: leave it out with --items")
    payload = read_payload(body, fields, as_bytes)
    note_rounded(payload)
    if body is None and not fields:
        payload = ...
    options: dict[str, Any] = {"headers": headers, "key": key, "priority": priority, "delivery": delivery}
    if event_id is not None or durable:
        options |= {"id": event_id, "durable": durable}
    published = duplicates = 0
    with connected(invocation) as client:
        for each in [payload] * count if items is None else items_of(items):
            receipt = client.publish(subject, each, **options)
            published += 1
            duplicates += receipt is not None and bool(receipt.duplicate)
        client.flush()
    invocation.emit({"subject": subject, "published": published} | ({"duplicates": duplicates} if event_id else {}))
