"""Records the picture of docs/first-service.md: three processes run `hello.py` while one is killed and restarted.

Every mark and number in the picture comes from the recorded run.
"""

import dataclasses
import html
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event
from typing import Final

import fdn
from fdn.testing import ProcessCluster, eventually

__all__ = ("PICTURE", "Recording", "draw", "record", "write")

PICTURE: Final = Path("docs", "images", "cluster.svg")
_CALL_INTERVAL_S: Final = 0.025
_GREEN: Final = "#3fb950"
_RED: Final = "#ff7b72"
_GREY: Final = "#9da7b3"
_WHITE: Final = "#e6edf3"


@dataclasses.dataclass(slots=True)
class Recording:
    """The observations of one run. Times are seconds since the first call."""

    replies: list[tuple[float, str]] = dataclasses.field(default_factory=list)  # time and answering node
    failures: int = 0
    killed_at_s: float = 0.0
    restarted_at_s: float = 0.0
    members: str = ""  # the output of `fdn members` while n2 is dead


def record(root: Path, replies_per_phase: int = 25) -> Recording:
    """Call the page's service continuously, kill n2, and restart it."""
    page = (root / "docs/first-service.md").read_text(encoding="utf-8")
    (program,) = re.findall(r"<!-- file: hello.py -->\n```python\n(.*?)```", page, re.DOTALL)
    run, stop = Recording(), Event()
    with ProcessCluster(name="fdn") as cluster, ThreadPoolExecutor(1) as thread:
        (cluster.folder / "hello.py").write_text(program, encoding="utf-8")
        first, victim, _ = cluster(3, app="hello:app")
        start = time.monotonic()

        def call() -> None:
            with first.client() as client:
                while not stop.wait(_CALL_INTERVAL_S):
                    try:
                        reply = client.call("hello.greet", "Ada", retry=3)
                        run.replies.append((time.monotonic() - start, re.findall(r"from (\w+)", reply)[0]))
                    except fdn.Error:
                        run.failures += 1

        def await_replies(name: str) -> None:
            seen = len(run.replies)
            eventually(f"{name} answers", lambda: sum(by == name for _, by in run.replies[seen:]) >= replies_per_phase)

        caller = thread.submit(call)
        try:
            await_replies(victim.name)
            run.killed_at_s = time.monotonic() - start
            victim.kill()
            eventually("n2 is dead", lambda: first.statuses()[victim.name] == "dead")
            members = cluster.command("members", "--join", first.endpoint, "--timeout", "30s")
            members.check_returncode()
            run.members = members.stdout
            await_replies(first.name)
            run.restarted_at_s = time.monotonic() - start
            victim.start()
            await_replies(victim.name)
        finally:
            stop.set()
        caller.result()
    return run


def draw(run: Recording) -> str:
    """Return an SVG with one row of replies per node, above the table of members."""
    table = ["$ fdn members    # after the kill", *run.members.splitlines()]
    width, height = max(860, 48 + 8 * max(map(len, table))), 238 + 20 * len(table)
    end_s = run.replies[-1][0]

    def x(seconds: float) -> int:
        return round(60 + (width - 100) * seconds / end_s)

    title = f"hello.greet with retry=3: {len(run.replies)} calls answered, {run.failures} failed. One mark per reply."
    shapes = [f'<rect width="{width}" height="{height}" rx="8" fill="#0d1117"/>', _text(24, 32, title, _WHITE)]
    for row, name in enumerate(sorted({by for _, by in run.replies})):
        y = 82 + 32 * row
        marks = "".join(f"M{x(at_s)} {y}h2v20h-2z" for at_s, by in run.replies if by == name)
        shapes += [_text(24, y + 15, name, _WHITE), f'<path d="{marks}" fill="{_GREEN}"/>']
    for at_s, label, colour in ((run.killed_at_s, "kill -9 n2", _RED), (run.restarted_at_s, "restart n2", _WHITE)):
        shapes += [f'<path d="M{x(at_s)} 54h1v120h-1z" fill="{colour}"/>', _text(x(at_s) + 7, 67, label, colour)]
    shapes += [_text(x(second), 192, f"{second} s", _GREY) for second in range(0, int(end_s) + 1, int(end_s / 12) + 1)]
    shapes += [_text(24, 234 + 20 * row, line, _RED if " dead " in line else _WHITE) for row, line in enumerate(table)]
    size = f'width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="monospace" font-size="13">'
    return "\n".join((head, *shapes, "</svg>\n"))


def write(root: Path) -> Path:
    """Record a run, replace the picture, and return its path."""
    (root / PICTURE).write_text(draw(record(root)), encoding="utf-8")
    return PICTURE


def _text(x: int, y: int, text: str, colour: str) -> str:
    return f'<text x="{x}" y="{y}" fill="{colour}" xml:space="preserve">{html.escape(text)}</text>'
