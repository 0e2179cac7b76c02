"""Generates the tables in docs/explanation/performance.md and the README from recorded benchmark results.

The pages' prose is written by hand. The text between `<!-- figures: NAME -->` and `<!-- end -->` is generated from the
JSON files in `RESULTS`. A test checks that the pages match these files.
"""

import difflib
import json
import re
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from tools.benches.peers.messaging import NATS_CLIENTS, to_nats
from tools.runs import with_range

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
        KeyError: The page names an unknown table, or a result is missing.
    """

    def block(found: re.Match[str]) -> str:
        name = found.group(1)
        return "\n".join((f"<!-- figures: {name} -->", *FIGURES[name](results), "<!-- end -->"))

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


def _machine(result: Mapping[str, Any]) -> list[str]:
    machine = result["machine"]
    versions = ", ".join(f"{name} {version}" for name, version in result.get("versions", {}).items())
    return [
        f"Measured at {result['measured_at']}: {machine['system']}, {machine['cores']} cores, of which "
        f"{machine['others_cores']:.2f} were busy with other work, in {machine['elapsed_s'] / 60:.0f} minutes"
        + (f"; {versions}." if versions else ".")
    ]


def _stored_work(results: Results) -> list[str]:
    work = results["work"]
    rows = (
        [title, _rounded(row["fdn"]), f"{peer} {_rounded(row['theirs'])}", with_range(row["ratios"])]
        for name, (title, peer) in _STORED_WORK.items()
        for row in (work["compared"][name],)
    )
    head = ("Stored work", "fdn", "Peer", "fdn to peer")
    return [*_table(head, rows), "", f"These figures are of fdn {work['versions']['fdn']}."]


def _beside_nats(measure: str, title: str, *columns: str) -> Callable[[Results], list[str]]:
    """Show every load of `bench nats`, so that no table can leave out those that fdn loses."""

    def cell(load: Mapping[str, Any], who: str) -> str:
        figure = _rounded(statistics.median(load[measure][who]))
        return figure if who in NATS_CLIENTS else f"{figure}: {with_range(to_nats(load, measure, who))}"

    def make(results: Results) -> list[str]:
        result = results["nats"]
        head = (title, *(who if who in NATS_CLIENTS else f"fdn `{who}`" for who in columns))
        rows = ([load["title"], *(cell(load, who) for who in columns)] for load in result["loads"].values())
        return [*_table(head, rows), "", f"These figures are of fdn {result['versions']['fdn']}."]

    return make


def _nats_run(results: Results) -> list[str]:
    result = results["nats"]
    return [*_machine(result), f"Each figure is the median of {result['turns']} turns of {result['seconds']:g} s."]


def _consensus(results: Results) -> list[str]:
    measured = {"a write": results["messages"]["kv"], "a lock": results["messages"]["lock"]}
    rows = (
        [name, f"{it['p50_ms']:.1f}", f"{it['etcd']['p50_ms']:.1f}" if it["etcd"] else "-"]
        for name, it in measured.items()
    )
    return _table(("p50, ms", "fdn", "etcd"), rows)


def _side_by_side(figure: str, title: str, digits: int = 0) -> Callable[[Results], list[str]]:
    def make(results: Results) -> list[str]:
        # The manual takes its figures of NATS only from `bench nats`, so that they have one set-up.
        rows = [row for row in results["messages"]["rows"] if row["figure"] == figure and row["who"] != "nats"]
        sizes = list(dict.fromkeys(row["size"] for row in rows))
        found = {(row["who"], row["size"]): row for row in rows}

        def cell(who: str, size: int) -> str:
            row = found.get((who, size))
            if row is None:
                return "-"
            text = f"{row['median']:,.{digits}f} ({row['lowest']:,.{digits}f} to {row['highest']:,.{digits}f})"
            lost = row.get("sent", 0) - row.get("received", 0)
            return (
                text + (f", p99 {row['p99_us']:,.0f}" if "p99_us" in row else "") + (f", LOST {lost:,}" if lost else "")
            )

        names = dict.fromkeys(row["who"] for row in rows)
        head = (title, *(_size(size) for size in sizes))
        return _table(head, ([name, *(cell(name, size) for size in sizes)] for name in names))

    return make


def _shared(results: Results) -> list[str]:
    shared = results["messages"]["shared"]
    names = {
        "again": "fdn, the same memory filled anew",
        "fresh": "fdn, fresh memory each time",
        "raw": "pyzmq over ipc, memory filled anew",
    }
    found = {(row["kind"], row["size"]): row for row in shared["rows"]}
    sizes = list(dict.fromkeys(row["size"] for row in shared["rows"]))
    rows = [[names[kind], *(f"{found[kind, size]['mb_s']:,.0f}" for size in sizes)] for kind in names]
    handles = _table(
        ("a handle, there and back", *(_size(row["size"]) for row in shared["handles"])),
        [["p50, us", *(f"{row['p50_us']:,.0f}" for row in shared["handles"])]],
    )
    return [*_table(("MB/s", *map(_size, sizes)), rows), "", *handles]


def _blob(results: Results) -> list[str]:
    blob = results["messages"]["blob"]
    names = {"frames": "a file, in frames over TCP", "shared": "shared memory, as handles"}
    rows = (
        [name, f"{of['mb_s']:,.0f}", f"{of['extra_mib']['holder']:,.0f}", f"{of['extra_mib']['taker']:,.0f}"]
        for way, name in names.items()
        for of in (blob[way],)
    )
    head = (f"{_size(blob['size'])}", "MB/s", "growth of the sender, MiB", "growth of the receiver, MiB")
    return _table(head, rows)


def _mixed(results: Results) -> list[str]:
    mixed = results["messages"]["mixed"]
    parts = {"fdn": mixed, "one connection (B0)": mixed.get("b0"), "Distributed Erlang": mixed.get("erlang")}
    rows = []
    for name, part in parts.items():
        if part is not None:
            for state in ("idle", "saturated"):
                bulk = state == "saturated"
                rows.append(
                    [
                        f"{name}, {state}",
                        *(f"{part[state][key]:,.0f}" for key in ("p50_us", "p99_us", "p999_us", "max_us")),
                        f"{part['bulk_mb_s']:,.0f}" if bulk else "",
                        f"{part['incidents']:,} of {part[state]['count']:,}" if bulk else "",
                        f"{part['excused']:,}" if bulk else "",
                    ]
                )
            rows += [
                [
                    f"{name}, {scenario.replace('_', ' ')}",
                    *(f"{of[key]:,.0f}" for key in ("p50_us", "p99_us", "p999_us", "max_us")),
                    "",
                    f"{of['incidents']:,} of {of['count']:,}",
                    f"{of['excused']:,}",
                ]
                for scenario, of in part["scenarios"].items()
            ]
    return _table(("", "p50, us", "p99, us", "p99.9, us", "most, us", "bulk, MB/s", "incidents", "excused"), rows)


def _overload(results: Results) -> list[str]:
    overload = results["messages"]["overload"]
    handlers = {overload["handler"]: overload} | ({"async": overload["async"]} if "async" in overload else {})
    rows = []
    for name, of in handlers.items():
        memory = {**of["memory"], **{f"{who}, casts": each for who, each in of["casts"]["memory"].items()}}
        worst = max(memory, key=lambda who: memory[who]["slope_kib_s"])
        rows.append(
            [
                f"`{name}`",
                *(f"{of[key]:,}" for key in ("capacity_per_s", "offered_per_s", "goodput_per_s")),
                f"{of['goodput_to_capacity']:.0%}",
                f"{of['casts']['lost']:,} of {of['casts']['accepted']:,}",
                f"{memory[worst]['slope_kib_s']:,.0f} KiB/s ({worst})",
            ]
        )
    head = ("handler", "capacity", "offered", "in time", "of capacity", "casts lost", "memory grew at most")
    return _table(head, rows)


def _load(results: Results) -> list[str]:
    load_ = results["messages"]["load"]
    rows = []
    for state, name in (("quiet", "nothing"), ("bulk", "8 MiB objects"), ("by_rate", "nothing; by rate")):
        of = load_[state]
        latencies = (f"{of[key] / 1000:,.1f}" for key in ("p50_us", "p99_us", "p999_us", "max_us"))
        rows.append([name, f"{of['offered_per_s']:,.0f}", f"{of['busy']:.0%}", *latencies, f"{of['bulk_mb_s']:,.0f}"])
    head = ("beside the calls", "calls/s", "cores busy", "p50, ms", "p99, ms", "p99.9, ms", "most, ms", "bulk, MB/s")
    told = f"{load_['nodes']} nodes keep up with {load_['capacity_per_s']:,} calls a second, one by one."
    return [*_table(head, rows), "", told]


def _rounded(value: float) -> str:
    """Format a figure with three significant digits, or with two if it is below 10."""
    return f"{float(f'{value:.3g}'):,.0f}" if value >= 10 else f"{value:#.2g}"


def _size(size: int) -> str:
    for unit, name in ((1024 * _MIB, "GiB"), (_MIB, "MiB"), (_KIB, "KiB")):
        if size >= unit:
            return f"{size // unit} {name}"
    return f"{size} B"


FIGURES: Final[Mapping[str, Callable[[Results], list[str]]]] = {
    "nats-rates": _beside_nats("per_s", "Messages a second", *NATS_CLIENTS, "clients", "members"),
    "nats-routes": _beside_nats("per_s", "Messages a second", "mixed", "local"),
    "nats-processor": _beside_nats(
        "processor_us", "µs for each message", *NATS_CLIENTS, "clients", "mixed", "local", "members"
    ),
    "nats-run": _nats_run,
    "stored-work": _stored_work,
    "machine": lambda results: _machine(results["messages"]),
    "consensus": _consensus,
    "cast": _side_by_side("cast", "messages a second"),
    "latency": _side_by_side("latency", "p50, us", 0),
    "calls": _side_by_side("calls", "calls a second"),
    "large": _side_by_side("large", "MB/s"),
    "shared": _shared,
    "blob": _blob,
    "mixed": _mixed,
    "overload": _overload,
    "load": _load,
}
