"""Generates the tables in docs/explanation/performance.md and the README from recorded benchmark results.

The pages' prose is written by hand. The text between `<!-- figures: NAME -->` and `<!-- end -->` is generated from the
JSON files in `RESULTS`. A test checks that the pages match these files. A table whose file is absent says so.
"""

import difflib
import json
import re
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from tools.benches.peers.messaging import NATS_CLIENTS, to_nats

__all__ = (
    "FIGURES",
    "PAGE",
    "PAGES",
    "RESULTS",
    "Results",
    "differences",
    "filled",
    "load",
    "write",
)

PAGE: Final = Path("docs", "explanation", "performance.md")
PAGES: Final = (PAGE, Path("README.md"))
RESULTS: Final = Path("docs", "explanation", "results")
_BLOCK: Final = re.compile(r"<!-- figures: ([a-z-]+) -->\n.*?<!-- end -->", re.DOTALL)
_KIB: Final = 1024
_MIB: Final = 1024 * _KIB
_ROUTES: Final = ("clients", "mixed", "local", "members")
_HEADLINE_ROUTES: Final = ("clients", "members")
_HEADLINE_LOADS: Final = ("events_typical", "events", "calls_struct", "calls_lone")
_STORED_WORK: Final = {  # by the name of a comparison of `bench work`: its title, and its peer
    "task_to_taskiq": ("tasks/s", "taskiq"),
    "actors_to_restate": ("calls/s over 256 actors", "Restate"),
    "workflow_to_restate": ("workflows/s", "Restate"),
    "lone_task_to_restate": ("ms for a lone task", "Restate"),
}

Results = Mapping[str, Any]  # the parsed JSON of each result file, by the file's stem


def load(root: Path) -> dict[str, Any]:
    """Every result that is kept in the checkout."""
    return {path.stem: json.loads(path.read_text(encoding="utf-8")) for path in sorted((root / RESULTS).glob("*.json"))}


def filled(text: str, results: Results) -> str:
    """Return the page with its tables regenerated.

    Raises:
        KeyError: The page names an unknown table.
    """

    def block(found: re.Match[str]) -> str:
        name = found.group(1)
        stem, render = FIGURES[name]
        lines = render(results[stem]) if stem in results else ["No run of this version is recorded."]
        return "\n".join((f"<!-- figures: {name} -->", *lines, "<!-- end -->"))

    return _BLOCK.sub(block, text)


def write(root: Path) -> list[str]:
    """Bring the pages up to date. Returns the paths of those that have changed."""
    outdated = _outdated(root)
    for page, _, made in outdated:
        (root / page).write_text(made, encoding="utf-8")
    return [str(page) for page, _, _ in outdated]


def differences(root: Path) -> str:
    """What `write` would change, as a diff; empty when the pages are up to date."""
    return "\n".join(
        line
        for page, held, made in _outdated(root)
        for line in difflib.unified_diff(held.splitlines(), made.splitlines(), str(page), "made", lineterm="")
    )


def _outdated(root: Path) -> list[tuple[Path, str, str]]:
    """Return each page that differs from the results, with its text and its regenerated text."""
    results = load(root)
    texts = {page: (root / page).read_text(encoding="utf-8") for page in PAGES}
    return [(page, held, made) for page, held in texts.items() if (made := filled(held, results)) != held]


# -- the tables


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    return ["| " + " | ".join(cells) + " |" for cells in (head, ["---"] * len(head), *rows)]


def _machine(result: Mapping[str, Any]) -> str:
    machine = result["machine"]
    versions = ", ".join(f"{name} {version}" for name, version in result["versions"].items())
    return (
        f"Measured at {result['measured_at']}: {machine['system']}, {machine['cores']} cores, of which "
        f"{machine['others_cores']:.2f} were busy with other work, in {machine['elapsed_s'] / 60:.0f} minutes; "
        f"{versions}."
    )


def _rates(loads: Iterable[Mapping[str, Any]], routes: Sequence[str]) -> list[str]:
    rows = (
        [
            load["title"],
            *(_median(load["per_s"][client]) for client in NATS_CLIENTS),
            *(f"{_median(load['per_s'][route])} ({_range(to_nats(load, 'per_s', route))})" for route in routes),
        ]
        for load in loads
    )
    return _table(("Messages a second", *NATS_CLIENTS, *(f"fdn `{route}`" for route in routes)), rows)


def _nats_headlines(nats: Mapping[str, Any]) -> list[str]:
    """Show a few loads, and the range over all loads, so that the selection hides none that fdn loses."""
    loads = nats["loads"]
    ranges = (
        f"{_range([ratio for load in loads.values() for ratio in to_nats(load, 'per_s', route)])} for `{route}`"
        for route in _HEADLINE_ROUTES
    )
    return [
        *_rates((loads[name] for name in _HEADLINE_LOADS), _HEADLINE_ROUTES),
        "",
        f"Over all {len(loads)} loads, the ratios of fdn {nats['versions']['fdn']} are {', and '.join(ranges)}.",
    ]


def _nats_rates(nats: Mapping[str, Any]) -> list[str]:
    turns = f"Each figure is the median of {nats['turns']} turns of {nats['seconds']:g} s."
    return [*_rates(nats["loads"].values(), _ROUTES), "", _machine(nats), turns]


def _nats_processor(nats: Mapping[str, Any]) -> list[str]:
    rows = (
        [load["title"], *(_median(load["processor_us"][name]) for name in (*NATS_CLIENTS, *_ROUTES))]
        for load in nats["loads"].values()
    )
    return _table(("µs for each message", *NATS_CLIENTS, *(f"fdn `{route}`" for route in _ROUTES)), rows)


def _stored_work(work: Mapping[str, Any]) -> list[str]:
    rows = (
        [title, _rounded(row["fdn"]), f"{peer} {_rounded(row['theirs'])}", _range(row["ratios"])]
        for name, (title, peer) in _STORED_WORK.items()
        for row in (work["compared"][name],)
    )
    return [*_table(("Stored work", "fdn", "Peer", "fdn to peer"), rows), "", _machine(work)]


def _large(messages: Mapping[str, Any]) -> list[str]:
    found = {(row["who"], row["size"]): row for row in messages["rows"] if row["figure"] == "large"}
    # The manual takes its figures of NATS only from `bench nats`, so that they have one set-up.
    names = dict.fromkeys(name for name, _ in found if name != "nats")
    sizes = dict.fromkeys(size for _, size in found)

    def cell(name: str, size: int) -> str:
        if (row := found.get((name, size))) is None:
            return "-"
        lost = row.get("sent", 0) - row.get("received", 0)
        return _rounded(row["median"]) + (f", LOST {lost:,}" if lost else "")

    rows = ([name, *(cell(name, size) for size in sizes)] for name in names)
    return [*_table(("MB/s", *map(_size, sizes)), rows), "", _machine(messages)]


def _mixed(messages: Mapping[str, Any]) -> list[str]:
    mixed = messages["mixed"]
    parts = {"fdn": mixed, "one connection": mixed.get("b0"), "Distributed Erlang": mixed.get("erlang")}
    rows = (
        [
            name,
            *(_rounded(part[state][key]) for state in ("idle", "saturated") for key in ("p50_us", "p99_us")),
            _rounded(part["saturated"]["max_us"]),
            _rounded(part["bulk_mb_s"]),
        ]
        for name, part in parts.items()
        if part is not None
    )
    head = ("Round trip, µs", "idle p50", "idle p99", "bulk p50", "bulk p99", "bulk maximum", "bulk MB/s")
    return [*_table(head, rows), "", _machine(messages)]


def _median(values: Sequence[float]) -> str:
    return _rounded(statistics.median(values))


def _range(ratios: Sequence[float]) -> str:
    """Format the range of the turns' ratios. Unlike their median, it always contains the ratio of the two medians."""
    return f"{min(ratios):.2f} to {max(ratios):.2f}"


def _rounded(value: float) -> str:
    """Format a figure with three significant digits, or with two if it is below 10."""
    return f"{float(f'{value:.3g}'):,.0f}" if value >= 10 else f"{value:#.2g}"


def _size(size: int) -> str:
    for unit, name in ((1024 * _MIB, "GiB"), (_MIB, "MiB"), (_KIB, "KiB")):
        if size >= unit:
            return f"{size // unit} {name}"
    return f"{size} B"


# By the name of each table: the stem of its results file, and its renderer.
FIGURES: Final[Mapping[str, tuple[str, Callable[[Mapping[str, Any]], list[str]]]]] = {
    "nats-headlines": ("nats", _nats_headlines),
    "nats-rates": ("nats", _nats_rates),
    "nats-processor": ("nats", _nats_processor),
    "stored-work": ("work", _stored_work),
    "large": ("messages", _large),
    "mixed": ("messages", _mixed),
}
