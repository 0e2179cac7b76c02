"""`fdn request`: the short form of `fdn service call`."""

from typing import Any

import click

from fdn.cli.call_payloads import call, call_options
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options

__all__ = ("command",)


@examples(
    "fdn request math.add '[2, 3]'",
    "fdn request orders.place region=eu cents=5",
    "fdn request math.add@n2 @sum.json -H tenant:blue --timeout 500ms",
    "fdn request --all cache.clear   # every instance: a line for each reply or error",
    "fdn request logs.tail '{\"lines\": 10}'   # a streamed reply: a line for each item, as it comes",
    "fdn request stats.mean --items numbers.ndjson",
)
@click.command("request")
@cluster_options
@call_options
@click.pass_obj
def command(invocation: Invocation, /, **options: Any) -> None:
    """Call a service; short for `fdn service call`.

    TARGET is service.method, or service.method@node. BODY is the argument as JSON; @FILE reads it from a file, - from
    standard input. The result is one line of JSON. A stream prints one line per item, and --timeout limits the wait for
    each.

    NAME=VALUE fields in place of BODY make a map. A VALUE that is not JSON is text, and so is a plain word as BODY.
    """
    call(invocation, **options)
