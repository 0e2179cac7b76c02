"""`fdn stream match`: runs patterns against stored events."""

import collections
import heapq
import itertools
import operator
import os
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

import click

from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.gathered import clock
from fdn.cli.options import Invocation, output_options, target_options
from fdn.cli.output import Column, note
from fdn.errors import ConfigError, NotFound

if TYPE_CHECKING:
    from fdn.events.patterns.pattern import Pattern

__all__ = ("command",)

_PLACE: Final = operator.attrgetter("at", "stream", "sequence")


@examples("fdn stream match patterns.toml --since 7d", "fdn stream match 'login.failed 5 times within 1m by user'")
@click.command("match")
@output_options
@target_options
@click.argument("file")
@click.option("--since", metavar="WHEN", help="Start at a time ago (7d), a date, or journal:ID.")
@click.option("--until", metavar="WHEN", default="now", help="End at a time ago or a date.")
@click.option("-n", "--limit", type=click.IntRange(1), default=10_000, help="Matches to list for each pattern (10000).")
@click.option("--state-max", type=click.IntRange(1), default=100_000, help="Events in open windows (100000).")
@click.pass_obj
def command(invocation: Invocation, /, file: str, since: str | None, until: str, limit: int, state_max: int) -> int:
    """List where patterns match the stored events.

    FILE is a TOML file with a [patterns] table, or one pattern in quotes. A stream must store each of its subjects.
    A pattern without a stream is skipped, and the exit code is not 0.
    """
    from fdn.events.patterns.pattern import Pattern
    from fdn.services.streams.consumers.moments import read_moment

    is_sentence = len(file.split()) > 3 and not os.path.exists(file)
    patterns = [Pattern(file, state_max=state_max)] if is_sentence else Pattern.load(file, state_max=state_max)
    if not patterns:
        raise ConfigError(f"{file} has no patterns", hint='under [patterns], write name = "A then B within 1m"')
    now = time.time()
    if isinstance(end := read_moment("--until", until, now), str):
        raise click.BadParameter("expected a time ago or a date", param_hint="--until")
    start = None if since is None else read_moment("--since", since, now)
    period: dict[str, Any] = {"since": since if isinstance(start, str) else start or None, "until": min(end, now)}
    read: collections.Counter[str] = collections.Counter()

    def events(pattern: "Pattern") -> Iterator[Any]:
        merged = heapq.merge(*(client.replay(subject, **period) for subject in pattern.subjects), key=_PLACE)
        for _, copies in itertools.groupby(merged, _PLACE):  # both subjects may select one event
            read[pattern.name] += 1
            yield next(copies)

    rows, failures = [], []
    with connected(invocation, reconnect=True) as client:
        for pattern in patterns:
            try:
                matches = pattern.scan(events(pattern), until=min(end, now))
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
        rows, Column("at", "TIME", show=clock), Column("pattern"), Column("key"), Column("since", show=clock)
    )
    return 1 if failures else 0
