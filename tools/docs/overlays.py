"""The figures in docs/explanation/overlays.md: what `tools sim` and `tools soak` print of results that are kept."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from tools.docs import performance
from tools.docs.performance import Makers, Results
from tools.sim.scenarios import STUDIES
from tools.soaks import cuts, nodes

__all__ = ("FIGURES", "PAGE", "differences", "write")

PAGE: Final = Path("docs", "explanation", "overlays.md")


def write(root: Path) -> list[str]:
    """Bring the page up to date. Returns its path if it has changed."""
    return performance.write(root, PAGE, FIGURES)


def differences(root: Path) -> str:
    """What `write` would change, as a diff; empty when the page is up to date."""
    return performance.differences(root, PAGE, FIGURES)


def _study(name: str) -> Callable[[Results], list[str]]:
    def make(results: Results) -> list[str]:
        result = results.get(f"sim-{name}")
        if result is None:
            return [f"No result is kept yet: `--json` into `results/sim-{name}.json`, then `tools docs --write`."]
        head = f"simulated: {result['nodes']:,} nodes, seed {result['seed']}"
        return ["```text", head, *(line.rstrip() for line in STUDIES[name].table(result)), "```"]

    return make


def _soak(results: Results) -> list[str]:
    runs = ("soak", "soak-recovery", "soak-mesh")
    return ["```text", *(line for name in runs for line in (*nodes.table(results[name]), "")), "```"]


def _cuts(results: Results) -> list[str]:
    return ["```text", *cuts.table(results["cuts"]), "```"]


def _switching(results: Results) -> list[str]:
    result = results["switching"]
    connections = result["connections"]
    head = f"{len(result['switches'])} changes among {result['nodes']} nodes"
    return [
        "```text",
        f"{head}: the slowest took {result['slowest_s']:.2f} s, {result['given_up']} were given up",
        f"  {result['sent']:>9,} casts and events sent meanwhile",
        *(f"  {result[what]:>9,} {what}" for what in ("lost", "duplicated", "reordered")),
        *(f"  {count:>9,} TCP connections with {name}" for name, count in connections.items()),
        "```",
    ]


FIGURES: Final[Makers] = {
    **{name: _study(name) for name in ("hyparview", "plumtree", "swim", "partition", "overhead", "sites")},
    "cuts": _cuts,
    "switching": _switching,
    "soak": _soak,
}
