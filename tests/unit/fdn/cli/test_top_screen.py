import asyncio
import itertools

import click

from fdn.bench.dashboard_nodes import SimulatedMembers
from fdn.services.dashboard.commands.top_screen import draw, fit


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


def test_the_charts_name_the_nodes_whose_values_they_lack():
    overview = asyncio.run(SimulatedMembers(1).collector.overview({"wait_s": 60, "last": 60}))
    overview["timeline"]["incomplete"] = {"nodes": [{"name": "n2"}, {"name": "n3"}], "total": 9}
    assert "lack values of n2, n3 and 7 more" in "".join(draw(overview, 80, None, ascii_only=True))


def test_each_problem_gets_a_line_before_any_gets_its_details():
    overview = asyncio.run(SimulatedMembers(5).collector.overview({"wait_s": 60, "last": 60}))
    need = {"level": "warn", "reason": "because " * 20, "look": "fdn doctor"}
    overview["needs"] = {f"p{it}": need | {"title": f"fault {it}"} for it in range(4)}
    overview["needs_total"] = 4
    screen = "".join(draw(overview, 100, 30, ascii_only=True))
    assert all(f"fault {it}" in screen for it in range(4))
