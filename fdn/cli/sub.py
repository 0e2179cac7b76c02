"""`fdn sub`: subscribes to a subject, and prints events as they arrive."""

import contextlib
import itertools
import sys
from typing import Any

import click

from fdn.cli.call_payloads import write_value
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Output, Printer, json_text, jsonable, note, printable

__all__ = ("command",)


@examples(
    "fdn sub 'orders.>'",
    "fdn sub 'orders.*.created' --queue billing --json",
    "fdn sub 'orders.>' --headers-only",
    "fdn sub images.new --raw --count 1 > image.png",
)
@click.command("sub")
@cluster_options
@click.argument("subject")
@click.option(
    "--queue", default="", metavar="GROUP", help="Join a consumer group: each event goes to one of its members."
)
@click.option("--durable", default="", metavar="GROUP", help="Join a durable group, and acknowledge what is printed.")
@click.option("--count", type=click.IntRange(min=1), help="Exit after this number of events.")
@click.option("--headers-only", is_flag=True, help="Print subject and headers, not the payload.")
@click.option("--raw", is_flag=True, help="Print only the payload: text without quotes, bytes as they are.")
@click.pass_obj
def command(
    invocation: Invocation, /, subject: str, queue: str, durable: str, count: int | None, headers_only: bool, raw: bool
) -> None:
    """Print the events of a subject or pattern, as they come.

    In SUBJECT, * stands for one token and > at the end for the rest. With --json each event is one line of JSON. It
    runs until Ctrl-C, or until --count events have come; events that come faster than they are read are dropped, and
    counted in `missed`.
    """
    if headers_only and raw:
        raise click.UsageError("--raw prints the payload alone, and --headers-only all but it: leave one out")
    with connected(invocation, reconnect=True) as client:
        if durable:
            from fdn.services.streams.commands.groups import event_record

            with contextlib.closing(client.subscribe(subject, queue=queue, durable=durable)) as group:
                note(f"subscribed to {subject} in the durable group {durable}")
                for stored in itertools.islice(group, count):
                    _show(invocation, {**event_record(stored), "missed": 0}, headers_only, raw)
                    stored.mark_handled()
            return
        subscription = client.subscribe(subject, queue=queue)
        note(f"subscribed to {subject} at {client.node['name']}")
        if subscription.unaware:
            note(f"these members have not confirmed the subscription yet: {', '.join(subscription.unaware)}")
        # The subscription ends with the client. Closing it explicitly would send a request to a node that may be lost.
        for event in itertools.islice(subscription, count):
            record = {**event._asdict(), "headers": dict(event.headers), "payload": jsonable(event.payload)}
            _show(invocation, record, headers_only, raw)
            event.mark_handled()  # the loop's next step would do this, but the last of --count has none


def _show(invocation: Invocation, event: dict[str, Any], headers_only: bool, raw: bool) -> None:
    if headers_only:
        del event["payload"]
    if invocation.is_json and not raw:
        Printer(Output.NDJSON).emit(event)
        return
    if event["missed"]:
        note(f"{event['missed'] if event['missed'] > 0 else 'an unknown number of'} events were missed here")
    if raw:
        write_value(invocation, event["payload"], raw=True)
        return
    headers = " ".join(f"{name}:{value}" for name, value in sorted(event["headers"].items()))
    payload = json_text(event["payload"]) if "payload" in event else ""
    line = "  ".join(filter(None, (event["subject"], headers, payload)))
    sys.stdout.write(printable(line) + "\n")
    sys.stdout.flush()
