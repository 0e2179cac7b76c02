"""Mutation testing: applies a planted bug to a scratch copy of the source, and checks that a scenario fails.

A patch begins with text that describes the bug, and a line `scenario: NAME` that names the scenario that must catch it.
With `scenario: NAME, seed N`, the search starts at seed N, which caught the bug when the line was written.
"""

import concurrent.futures
import contextlib
import dataclasses
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from tools.runs import Targets, equal, exit_status

__all__ = ("Mutant", "hunt", "patched", "play_patched", "read", "verdict")

ROOT: Final = Path(__file__).resolve().parents[2]
MUTANTS: Final = ROOT / "tests" / "mutants"
_PACKAGES: Final = ("fdn", "transports", "topologies", "consensus", "tools")
_SCENARIO: Final = "scenario: "
_SEEDS: Final = 100  # almost certainly catches a bug that one run in ten shows
_PLAY: Final = "import sys; from tools.sim.command import play; sys.exit(play(sys.argv[1:]))"


@dataclasses.dataclass(frozen=True, slots=True)
class Mutant:
    """A planted bug.

    Attributes:
        what: The description of the bug.
        scenario: The scenario that must catch it.
        seed: The first seed to try.
    """

    path: Path
    what: str
    scenario: str
    seed: int

    @property
    def name(self) -> str:
        return f"{self.path.parent.name}/{self.path.stem}"


def read(path: Path) -> Mutant:
    """Parse the header of a mutant's patch file.

    Raises:
        ValueError: The file names no scenario.
    """
    text = path.read_text(encoding="utf-8").partition("--- ")[0]
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    scenario = next((line.removeprefix(_SCENARIO) for line in lines if line.startswith(_SCENARIO)), "")
    scenario, _, seed = scenario.partition(", seed ")
    if not scenario:
        raise ValueError(f"{path} names no scenario; expected a line `{_SCENARIO}NAME` before the patch")
    return Mutant(path, " ".join(line for line in lines if not line.startswith(_SCENARIO)), scenario, int(seed or 0))


@contextlib.contextmanager
def patched(patch: Path) -> Iterator[Path]:
    """Yield a temporary copy of the source with the patch applied.

    Raises:
        ValueError: The patch does not apply.
    """
    with tempfile.TemporaryDirectory(prefix="fdn-mutant-") as folder:
        copy = Path(folder)
        for package in _PACKAGES:
            shutil.copytree(ROOT / package, copy / package, symlinks=True)  # with the byte code, which saves seconds
        done = subprocess.run(
            ["git", "apply", "--verbose", str(patch.resolve())],
            cwd=copy,
            env={**os.environ, "GIT_CEILING_DIRECTORIES": str(copy.parent)},  # it is no repository, nor within one
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise ValueError(f"{patch} cannot be applied:\n{done.stderr.strip()}")
        yield copy


def play_patched(patch: Path, arguments: Sequence[str]) -> int:
    """Play a scenario with the patch in; returns 1 if a seed failed."""
    with patched(patch) as copy:
        return subprocess.run([sys.executable, "-c", _PLAY, *arguments], cwd=copy, check=False).returncode


verdict: Final = Targets({"rows.*.caught": equal(True)})


def hunt(names: Sequence[str] = (), seeds: int = _SEEDS, as_json: bool = False) -> int:
    """Play each mutant until a seed fails, two at a time; returns 1 if one survives.

    Args:
        names: As `raft/vote-twice`; all of them if there are none.
    """
    mutants = [read(path) for path in sorted(MUTANTS.rglob("*.patch"))]
    wanted = [mutant for mutant in mutants if not names or mutant.name in names]
    unknown = set(names) - {mutant.name for mutant in mutants}
    if unknown:
        raise ValueError(f"no mutant {', '.join(sorted(unknown))}; there are {', '.join(it.name for it in mutants)}")
    rows = []
    with concurrent.futures.ThreadPoolExecutor(min(2, os.cpu_count() or 1)) as pool:
        for mutant, (caught, seconds, reason) in zip(
            wanted, pool.map(lambda it: _hunt(it, seeds), wanted), strict=True
        ):
            rows.append(
                {
                    "mutant": mutant.name,
                    "what": mutant.what,
                    "scenario": mutant.scenario,
                    "first_seed": mutant.seed,
                    "caught": caught is not None,
                    "seeds": seeds if caught is None else caught,
                    "seconds": round(seconds, 1),
                    "reason": reason,
                }
            )
            if not as_json:
                how = f"after {caught} seeds: {reason}" if caught is not None else reason or f"SURVIVED {seeds} seeds"
                print(f"{mutant.name:<32} {mutant.scenario:<16} {how}", flush=True)
    caught_count = sum(bool(row["caught"]) for row in rows)
    result = {"simulated": True, "mutants": len(rows), "caught": caught_count, "rows": rows}
    print(json.dumps(result, indent=2) if as_json else f"{caught_count} of {len(rows)} caught")
    return exit_status(verdict(result))


def _hunt(mutant: Mutant, seeds: int) -> tuple[int | None, float, str]:
    """Return the seeds needed to catch the mutant (None if it survived), the seconds taken, and the reason."""
    begun = time.monotonic()
    with patched(mutant.path) as copy:
        summary = _play(mutant, copy, mutant.seed, seeds)
    seconds = time.monotonic() - begun
    if not summary["failures"]:
        return None, seconds, ""
    failure = summary["failures"][0]
    reason = failure["reason"].splitlines()[0]
    if _play(mutant, ROOT, failure["seed"], 1)["failures"]:
        return None, seconds, f"seed {failure['seed']} fails without the patch too: {reason}"
    return len(summary["seeds"]), seconds, reason


def _play(mutant: Mutant, source: Path, seed: int, seeds: int) -> Any:
    which = ("--seed", str(seed), "--seeds", str(seeds))
    done = subprocess.run(
        [sys.executable, "-c", _PLAY, *mutant.scenario.split(), *which, "--no-shrink", "--json"],
        cwd=source,
        capture_output=True,
        text=True,
        check=False,
    )
    try:
        summary = json.loads(done.stdout)
    except ValueError:  # the command crashed outside the simulation
        raise RuntimeError(f"{mutant.name} could not be played:\n{done.stderr[-2000:]}") from None
    if "failures" in summary:
        return summary
    last = summary["faults"][0]["seed"] if summary["faults"] else seed  # `sim values` plays all its seeds, in batches
    return {"failures": summary["faults"], "seeds": range(seed, last + 1)}
