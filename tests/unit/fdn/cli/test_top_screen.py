import asyncio
import itertools

import click

from fdn.bench.dashboard_nodes import SimulatedMembers
from fdn.cli.top_screen import draw, fit


def test_the_screen_fits_any_terminal_and_keeps_all_blocks():
    overview = asyncio.run(SimulatedMembers(60).collector.overview({"wait_s": 60, "last": 60}))
    for width, height in itertools.product((1, 30, 80), (1, 8, 23)):
        lines = [click.unstyle(line) for line in draw(overview, width, height, ascii_only=True)]
        assert max(map(len, lines)) <= width
        assert len(lines) <= height
    screen = "\n".join(lines)
    assert screen.isascii()
    assert all(text in screen for text in ("WHAT CHANGED", "calls/s", "SERVICE", "more lines", "+" * 60, "NEEDS YOU"))


def test_text_from_the_cluster_cannot_control_the_terminal():
    assert fit([("\x1b[2J\n", "")], 80).isprintable()
    assert fit([("日本語", "")], 5) == "日本"
