"""Renders the dashboard's overview as terminal lines for `fdn top`.

Each level has a symbol as well as a colour, so that the output is readable without colour.
"""

import itertools
import math
import textwrap
import unicodedata
from collections.abc import Mapping, Sequence
from typing import Any, Final

import click

from fdn.cli.cluster_queries import format_clock
from fdn.cli.output import printable

__all__ = ("BLOCKS", "draw", "fit")

BLOCKS: Final = ("changes", "services", "nodes", "needs")
_LEVELS: Final = {"bad": ("x", "red"), "warn": ("!", "yellow"), "ok": ("+", "green"), "gone": ("-", "bright_black")}
_NAMES_MAX: Final = 50
_Line = list[tuple[str, str]]  # text segments, each with a style: a level, `bold`, or empty


def draw(overview: Mapping[str, Any], width: int, height: int | None, only: str = "", *, ascii_only: bool) -> list[str]:
    """Return the lines of the status sentence and of the blocks, or of the block `only`.

    With a `height`, the longest blocks are truncated, and say how many lines they omit.
    """
    status, bars = overview["status"], "_.:-=+*#" if ascii_only else "▁▂▃▄▅▆▇█"
    sentence = textwrap.wrap(f"{_LEVELS[status['level']][0]} {status['sentence']}", width)[:3]
    head = [[(line, status["level"])] for line in sentence]
    head.append([(f"{status['coverage']}; cluster {overview['cluster']}, seen from {overview['served_by']}", "")])
    drawn = {
        "needs": _needs(overview, width),
        "changes": _changes(overview, width, bars),
        "services": _services(overview, bars),
        "nodes": _nodes(overview, width),
    }
    if height is not None and not only:  # each problem gets a line before any gets its details
        # the problems may take two fifths of the screen, or else their heading and one line each
        lines_max = max(1 + len(overview["needs"]), (height - len(head)) * 2 // 5)
        detailed = len(overview["needs"])
        while len(drawn["needs"]) > lines_max and detailed:
            detailed -= 1
            drawn["needs"] = _needs(overview, width, detailed)
    blocks = [block for name, block in drawn.items() if only in ("", name)]
    sizes = [len(block) for block in blocks]
    # Reserve lines in two blocks: the problems, which are truncated last, and the changes, which begin with charts.
    reserved = [(height or 0) // 3, 2, 0, 0]
    while height is not None and len(head) + len(blocks) + sum(sizes) > height and max(sizes) > 2:
        # take one line from the block that is longest beyond its reserve; a block keeps at least two
        sizes[max(range(len(sizes)), key=lambda index: (sizes[index] > 2, sizes[index] - reserved[index]))] -= 1
    for block, size in zip(blocks, sizes, strict=True):
        head += [
            [],
            *(
                block
                if size == len(block)
                else [*block[: size - 1], [(f"  {len(block) - size + 1} more lines", "gone")]]
            ),
        ]
    return [fit(line, width) for line in head[:height]]


def fit(line: _Line, width: int) -> str:
    """Escape control characters, cut the line at `width` columns, and add its colours."""
    segments = []
    for text, style in line:
        kept = ""
        for character in printable(text):
            # wide and full-width characters take two columns
            width -= 1 + (unicodedata.east_asian_width(character) in "WF")
            if width < 0:
                break
            kept += character
        colour = _LEVELS[style][1] if style in _LEVELS else None
        segments.append(click.style(kept, fg=colour, bold=style == "bold") if style else kept)
    return "".join(segments)


def _changes(overview: Mapping[str, Any], width: int, bars: str) -> list[_Line]:
    axis, figures = overview["timeline"], overview["figures"]
    span_s = axis["end"] - axis["start"]
    # the first 20 columns hold the labels
    columns = max(1, min(width - 20, span_s // axis["step_s"]))

    def column(at: float) -> int:
        return int(min(columns - 1, max(0, (at - axis["start"]) * columns // span_s)))

    changes = sorted(overview["changes"].values(), key=lambda change: -change["at"])
    marked = {column(change["at"]) for change in changes}
    lines = [[(f"{'WHAT CHANGED':<20}", "bold"), ("".join("v" if at in marked else " " for at in range(columns)), "")]]
    # each point of the timeline is [rate, error share, p99]
    for title, index, text in (
        ("errors", 1, _share(figures["errors"])),
        ("p99", 2, _number(figures["p99_ms"], " ms")),
        ("calls/s", 0, _number(figures["rate"])),
    ):
        values: list[float | None] = [None] * columns
        for at, point in axis["points"].items():
            values[column(int(at))] = max(values[column(int(at))] or 0, point[index] or 0)
        lines.append([(f"  {title:<7}{text:>10} {_spark(values, bars)}", "")])
    if incomplete := axis.get("incomplete"):
        names = ", ".join(it["name"] for it in incomplete["nodes"])
        more = incomplete["total"] - len(incomplete["nodes"])
        lines.append([(f"  the charts lack values of {names}" + (f" and {more} more" if more else ""), "warn")])
    for _, group in itertools.groupby(changes, _group_key):
        change, *alike = group
        cause = f" ({change['cause']})" if change["cause"] else f", and {len(alike)} more instances" * bool(alike)
        lines.append(
            _with_symbol(change["level"], f"{format_clock(change['at']).partition('.')[0]}  {change['text']}{cause}")
        )
    return lines


def _group_key(change: Mapping[str, Any]) -> object:
    """Return a grouping key: consecutive instance starts share one key, and any other change has its own."""
    is_start = change["kind"] == "service" and " is up on " in change["text"] and not change["cause"]
    return "up" if is_start else id(change)


def _services(overview: Mapping[str, Any], bars: str) -> list[_Line]:
    services = overview["services"]
    row = (
        f"{{:<{min(40, max(map(len, ['SERVICE', *services])))}}} {{:>10}} {{:>8}} {{:>7}} {{:>9}} {{:>9}}  {{}}".format
    )
    # two more spaces align the heading with the rows, which start with a symbol
    lines = [[(row("SERVICE", "INSTANCES", "CALLS/S", "ERRORS", "P50", "P99", "").replace(" ", "   ", 1), "bold")]]
    for name, it in services.items():
        figures = _number(it["rate"]), _share(it["errors"]), _number(it["p50_ms"], " ms"), _number(it["p99_ms"], " ms")
        tail = it["reason"] or _spark(it["spark"][-16:], bars)
        lines.append(_with_symbol(it["level"], row(name, f"{it['up']} of {it['instances']}", *figures, tail)))
    if omitted := overview["services_total"] - len(services):
        lines.append([(f"  {omitted} more services: fdn service ls", "")])
    return lines if services else [*lines, [("  No service is offered.", "")]]


def _nodes(overview: Mapping[str, Any], width: int) -> list[_Line]:
    nodes, lines = overview["nodes"], [[("NODES", "bold")]]
    worst_first = sorted(nodes, key=lambda name: list(_LEVELS).index(nodes[name]["level"]))
    if len(nodes) > _NAMES_MAX:
        cells = [(_LEVELS[nodes[name]["level"]][0], nodes[name]["level"]) for name in worst_first]
    else:
        texts = {name: f"{_LEVELS[nodes[name]['level']][0]} {name} {_state(nodes[name])}" for name in worst_first}
        cells = [(text.ljust(max(map(len, texts.values())) + 2), nodes[name]["level"]) for name, text in texts.items()]
    count = max(1, width // len(cells[0][0]))
    return lines + [cells[index : index + count] for index in range(0, len(cells), count)]


def _state(node: Mapping[str, Any]) -> str:
    if node["status"] != "alive" or not node.get("memory"):
        return str(node["status"])
    return f"cpu {node['cpu'] or 0:.0%} {node['memory'] / 2**20:,.0f} MiB{' leader' * (node['role'] == 'leader')}"


def _needs(overview: Mapping[str, Any], width: int, detailed: float = math.inf) -> list[_Line]:
    """Return the block of problems that need attention. Only the first `detailed` problems get their details."""

    def wrapped(text: str, indent: str) -> list[str]:
        return textwrap.wrap(printable(text), max(20, width), initial_indent=indent, subsequent_indent="    ")

    lines = [[("NEEDS YOU", "bold")]]
    for index, need in enumerate(overview["needs"].values()):
        if index >= detailed:
            lines.append(_with_symbol(need["level"], need["title"]))
            continue
        first, *more = wrapped(need["title"], "  ") or [""]
        # the symbol replaces the two spaces of indentation
        lines.append(_with_symbol(need["level"], first[2:]))
        for text in (need["reason"], *(f"also: {it}" for it in need.get("below", ())), f"look: {need['look']}"):
            more += wrapped(text, "    ")
        lines += [[(text, "")] for text in more]
    if (omitted := overview.get("needs_total", 0) - len(overview["needs"])) > 0:
        lines.append([(f"  {omitted} more problems: fdn problems", "")])
    return lines if overview["needs"] else [*lines, [("  Nothing.", "")]]


def _with_symbol(level: str, text: str) -> _Line:
    return [(f"{_LEVELS[level][0]} ", level), (text, "")]


def _spark(values: Sequence[float | None], bars: str) -> str:
    top = max(filter(None, values), default=1)
    return "".join(" " if value is None else bars[math.ceil(value / top * (len(bars) - 1))] for value in values)


def _number(value: float | None, unit: str = "") -> str:
    return "-" if value is None else f"{value:,.0f}{unit}" if value >= 100 else f"{round(value, 3):g}{unit}"


def _share(value: float) -> str:
    return _number(100 * value, " %")
