"""`fdn stream match`: runs patterns against stored events."""

import collections
import datetime
import heapq
import itertools
import operator
import os
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

import click

from fdn.cli.cluster_queries import format_clock
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note
from fdn.cli.time_options import time_option, wall_time
from fdn.errors import ConfigError, NotFound

if TYPE_CHECKING:
    from fdn.events.patterns.pattern import Pattern

__all__ = ("command",)

_PLACE: Final = operator.attrgetter("at", "stream", "sequence")


@examples("fdn stream match patterns.toml --since 7d", "fdn stream match 'login.failed 5 times within 1m by user'")
@click.command("match")
@cluster_options
@click.argument("file")
@time_option("--since")
@time_option("--until", "now")
@click.option("-n", "--limit", type=click.IntRange(1), default=10_000, help="Matches to list for each pattern (10000).")
@click.option("--state-max", type=click.IntRange(1), default=100_000, help="Events in open windows (100000).")
@click.pass_obj
def command(invocation: Invocation, /, file: str, since: str | None, until: str, limit: int, state_max: int) -> int:
    """List where patterns match the stored events.

    FILE is a TOML file with a [patterns] table, or one pattern in quotes. A stream must store each of its subjects.
    A pattern without a stream is skipped, and the exit code is not 0.
    """
    from fdn.events.patterns.pattern import Pattern

    is_sentence = len(file.split()) > 3 and not os.path.exists(file)
    patterns = [Pattern(file, state_max=state_max)] if is_sentence else Pattern.load(file, state_max=state_max)
    if not patterns:
        raise ConfigError(f"{file} has no patterns", hint='under [patterns], write name = "A then B within 1m"')
    read: collections.Counter[str] = collections.Counter()

    def events(pattern: "Pattern") -> Iterator[Any]:
        merged = heapq.merge(
            *(client.replay(subject, since=first, until=last) for subject in pattern.subjects), key=_PLACE
        )
        for _, copies in itertools.groupby(merged, _PLACE):  # both subjects may select one event
            read[pattern.name] += 1
            yield next(copies)

    rows, failures = [], []
    with connected(invocation, reconnect=True) as client:
        start = wall_time(client, "--since", since) or 0.0
        end = min(wall_time(client, "--until", until) or 0.0, time.time())
        first, last = (datetime.datetime.fromtimestamp(at, datetime.UTC) for at in (start, end))
        for pattern in patterns:
            try:
                matches = pattern.scan(events(pattern), until=end)
                shown = list(itertools.islice(matches, limit))
                more = sum(1 for _ in matches)
            except NotFound as error:
                failures.append(error)
                if len(failures) == len(patterns):
                    raise
                note(f"{pattern.name}: skipped, because {error.message}")
                continue
            rows += shown
            cut = f"; the first {limit} are listed" if more else ""
            note(f"{pattern.name}: {len(shown) + more} match(es) in {read[pattern.name]} event(s){cut}")
    rows.sort(key=lambda match: match.at)
    invocation.emit(
        rows,
        Column("at", "TIME", show=format_clock),
        Column("pattern"),
        Column("key"),
        Column("since", show=format_clock),
    )
    return 1 if failures else 0
