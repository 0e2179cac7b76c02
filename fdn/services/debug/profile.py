"""A wall-clock sampling profiler, and the flame graph of its samples.

A profile maps each stack, written as frames joined by semicolons, to its number of samples.
"""

import collections
import html
import threading
import zlib
from collections.abc import Mapping
from typing import Final

from fdn.metrics.thread_frames import current_frames
from fdn.runtime.diagnostics.folded_stacks import StackLocations, is_idle, locations_of
from fdn.runtime.diagnostics.log_ring import clipped
from fdn.values.monotonic_clock import monotonic

__all__ = ("flame_graph", "sample")

_STACKS_MAX: Final = 2000
_OTHER: Final[StackLocations] = (("other stacks", "", 0),)
_WIDTH, _ROW, _CHARACTER = 1400, 18, 6.7  # pixels


def sample(seconds: float, rate: int, with_idle: bool, stop: threading.Event) -> dict[str, int]:
    """Sample all other threads `rate` times a second, until `seconds` have passed or `stop` is set."""
    counts: collections.Counter[StackLocations] = collections.Counter()
    began, taken, total, me = monotonic(), 0, max(1, round(seconds * rate)), threading.get_ident()
    while taken < total and not stop.wait(began + (taken + 1) / rate - monotonic()):
        # C code that holds the GIL delays this thread. The missed samples are credited to the stacks seen next, which
        # include the caller of that code.
        due = min(total, max(taken + 1, int((monotonic() - began) * rate)))
        for places in [locations_of(frame) for ident, frame in current_frames().items() if ident != me]:
            if with_idle or not is_idle(places):
                counts[places if places in counts or len(counts) < _STACKS_MAX else _OTHER] += due - taken
        taken = due
    profile: collections.Counter[str] = collections.Counter()
    for places, count in counts.items():
        names = (f"{function} ({file.rpartition('/')[2]}:{line})" for function, file, line in places)
        profile[";".join(clipped(name, 120).replace(";", ",") for name in names)] += count
    return dict(profile)


def flame_graph(profile: Mapping[str, int], title: str) -> str:
    """Draw a profile as an SVG document without scripts. Callers are above the functions that they call."""
    starts: dict[tuple[str, ...], int] = {}
    widths: collections.Counter[tuple[str, ...]] = collections.Counter()
    total = 0
    for frames, count in sorted((("all", *stack.split(";")), count) for stack, count in profile.items() if count > 0):
        for depth in range(len(frames)):
            starts.setdefault(frames[: depth + 1], total)
            widths[frames[: depth + 1]] += count
        total += count
    height = (max(map(len, starts), default=0) + 2) * _ROW
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {height}" style="font: 11px monospace">',
        f'<rect width="100%" height="100%" fill="white"/><text x="3" y="13">{_text(title)}</text>',
    ]
    for path, count in widths.items():
        x, y, width, name = starts[path] / total * _WIDTH, len(path) * _ROW, count / total * _WIDTH, path[-1]
        if width >= 0.2:
            hue = 10 + zlib.crc32(name.rpartition("(")[2].partition(":")[0].encode()) % 45  # one colour for each file
            lines.append(
                f"<g><title>{_text(name)}: {count} samples, {count / total:.1%}</title>"
                f'<rect x="{x:.1f}" y="{y}" width="{width:.1f}" height="{_ROW}" '
                f'fill="hsl({hue},90%,72%)" stroke="white"/>'
                f'<text x="{x + 3:.1f}" y="{y + 13}">{_text(name[: max(0, int((width - 4) / _CHARACTER))])}</text></g>'
            )
    return "\n".join([*lines, "</svg>\n"])


def _text(text: str) -> str:
    return html.escape("".join(each if each.isprintable() else "?" for each in text))
