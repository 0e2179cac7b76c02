"""Mutation testing: plants each bug of tests/mutants, and checks that its drill fails.

A patch begins with text that describes the bug, and one or both of these lines:

    drill: tests/unit/FILE.py::TEST    a test that provokes the bug in its own process, whatever the timing
    scenario: NAME OPTIONS             a generator in which many seeds show the bug

A bug without a drill gets a search: its scenario runs from seed 0 on. No patch names a seed, because any change of
timing changes what a seed does.
"""

import concurrent.futures
import contextlib
import dataclasses
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tools.runs import Targets, equal, exit_status

if TYPE_CHECKING:
    from tools.testing.drill_process import CaseResult

__all__ = ("Mutant", "hunt", "patched", "play_patched", "read", "verdict")

ROOT: Final = Path(__file__).resolve().parents[2]
MUTANTS: Final = ROOT / "tests" / "mutants"
_PACKAGES: Final = ("fdn", "transports", "topologies", "consensus", "tools")
_PLAY: Final = "import sys; from tools.sim.command import play; sys.exit(play(sys.argv[1:]))"
_FIELD: Final = re.compile(r"^(drill|scenario): (.+)$", re.MULTILINE)
_SEEDS: Final = 100  # almost certainly catches a bug that one run in ten shows
_REASON_CHARS: Final = 120
# A patch that names what the code has renamed fails in these ways. A node may log the error, or send it to a caller.
_STALE: Final = re.compile(
    r"\b(Import|ModuleNotFound|Name|UnboundLocal|Attribute|Syntax|Indentation)Error\b.*"
    r"|\bTypeError\b.*(positional|keyword)[ -](only )?argument.*"
)


@dataclasses.dataclass(frozen=True, slots=True)
class Mutant:
    """A planted bug.

    Attributes:
        what: The description of the bug.
        drill: The node id of the test that must fail, or nothing.
        scenario: The arguments of `sim` for a search, or nothing.
    """

    path: Path
    what: str
    drill: str
    scenario: str

    @property
    def name(self) -> str:
        return f"{self.path.parent.name}/{self.path.stem}"


class _Finding(NamedTuple):
    is_caught: bool
    reason: str


def read(path: Path) -> Mutant:
    """Parse the header of a mutant's patch file.

    Raises:
        ValueError: The file names no drill and no scenario.
    """
    header = path.read_text(encoding="utf-8").partition("--- ")[0]
    fields = dict(_FIELD.findall(header))
    if not fields:
        raise ValueError(f"{path} names no scenario and no drill; expected a line `drill: FILE::TEST` before the patch")
    what = " ".join(_FIELD.sub("", header).split())
    return Mutant(path=path, what=what, drill=fields.get("drill", ""), scenario=fields.get("scenario", ""))


@contextlib.contextmanager
def patched(patch: Path, *, is_whole: bool = True) -> Iterator[Path]:
    """Yield a temporary copy of the source with the patch applied: all of it, or only the changed files.

    Raises:
        ValueError: The patch does not apply.
    """
    with tempfile.TemporaryDirectory(prefix="fdn-mutant-") as folder:
        copy = Path(folder)
        if is_whole:
            for package in _PACKAGES:  # with the byte code, which saves seconds
                shutil.copytree(ROOT / package, copy / package, symlinks=True)
        else:
            for file in re.findall(r"^--- a/(\S+)", patch.read_text(encoding="utf-8"), re.MULTILINE):
                (copy / file).parent.mkdir(parents=True, exist_ok=True)
                with contextlib.suppress(FileNotFoundError):  # git reports it
                    shutil.copy(ROOT / file, copy / file)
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


def hunt(
    names: Sequence[str] = (),
    seeds: int = _SEEDS,
    *,
    always_searches: bool = False,
    jobs: int = 1,
    as_json: bool = False,
) -> int:
    """Try each mutant, print each result as it comes, and return 1 if a mutant is not caught.

    Args:
        names: Mutants such as `raft/vote-twice`, or folders such as `raft`; all mutants if there are none.
        seeds: The most seeds of one search.
        always_searches: Whether to ignore the drills, and the mutants that have no scenario.
        jobs: The number of mutants that run at once.

    Raises:
        ValueError: A name is unknown.
    """
    mutants = _select(names)
    if always_searches:
        mutants = [dataclasses.replace(it, drill="") for it in mutants if it.scenario]
    rows = []
    pool = concurrent.futures.ThreadPoolExecutor(jobs)
    try:
        for mutant, finding in _submit(mutants, seeds, pool):
            try:
                is_caught, reason = finding.result()
            except (ValueError, concurrent.futures.BrokenExecutor) as error:
                is_caught, reason = False, f"REFUSED: {error}"
            rows.append({"mutant": mutant.name, "what": mutant.what, "caught": is_caught, "reason": reason})
            line = f"{mutant.name:<46} {f'caught: {reason:.{_REASON_CHARS}}' if is_caught else reason}"
            print(line, file=sys.stderr if as_json else sys.stdout, flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
    caught_count = sum(bool(row["caught"]) for row in rows)
    result = {"simulated": True, "mutants": len(rows), "caught": caught_count, "rows": rows}
    print(json.dumps(result, indent=2) if as_json else f"{caught_count} of {len(rows)} caught")
    return exit_status(verdict(result))


def _select(names: Sequence[str]) -> list[Mutant]:
    mutants = [read(path) for path in sorted(MUTANTS.rglob("*.patch"))]
    if unknown := {*names} - {name for it in mutants for name in (it.name, it.path.parent.name)}:
        raise ValueError(f"no mutant {', '.join(sorted(unknown))}; expected FOLDER or FOLDER/NAME of tests/mutants")
    return [it for it in mutants if not names or it.name in names or it.path.parent.name in names]


def _submit(
    mutants: Sequence[Mutant], seeds: int, pool: concurrent.futures.Executor
) -> list[tuple[Mutant, concurrent.futures.Future[_Finding]]]:
    """Queue the work for each mutant. The drills of one folder share one run without a patch."""
    from tools.testing.drill_process import run_tests  # needs pytest

    def run_drill(mutant: Mutant, unpatched: "Callable[[], list[CaseResult]]") -> _Finding:
        with patched(mutant.path, is_whole=False) as files:
            results = run_tests(ROOT, [mutant.drill], files)
        return _judge(mutant.drill, unpatched(), results)

    findings = []
    for _, group in itertools.groupby(mutants, lambda it: it.path.parent):
        folder = list(group)
        if drills := sorted({it.drill for it in folder if it.drill}):
            unpatched = pool.submit(run_tests, ROOT, drills)
            findings += [(it, pool.submit(run_drill, it, unpatched.result)) for it in folder if it.drill]
        findings += [(it, pool.submit(_search, it, seeds)) for it in folder if not it.drill]
    return findings


def _judge(drill: str, unpatched: "Sequence[CaseResult]", results: "Sequence[CaseResult]") -> _Finding:
    """Count a mutant as caught only if its drill passes without the patch, and fails with it for the bug's sake."""
    own = [it for it in unpatched if it.id in (drill, drill.partition("::")[0]) or it.id.startswith(f"{drill}[")]
    if broken := [it.reason for it in own if it.outcome != "passed"]:
        return _Finding(False, f"REFUSED: the drill fails without the patch: {broken[0]}")
    if not own:
        return _Finding(False, "REFUSED: the drill has not run without the patch; is each drill of this folder there?")
    if not results:
        return _Finding(False, "REFUSED: pytest does not start with the patch")
    failure = next((it for it in results if it.outcome != "passed"), None)
    if failure is None:
        return _Finding(False, f"SURVIVED {drill}")
    if stale := _STALE.search(failure.details):
        return _Finding(False, f"REFUSED: the patch is stale: {stale[0]}")
    if failure.outcome == "error" or "pytest-timeout" in failure.reason:
        return _Finding(False, f"REFUSED: the drill has not judged the patch: {failure.reason}")
    return _Finding(True, failure.reason)


def _search(mutant: Mutant, seeds: int) -> _Finding:
    """Play the mutant's scenario from seed 0, until a seed fails."""
    with patched(mutant.path) as copy:
        failures = _play(mutant, copy, 0, seeds)
    if not failures:
        return _Finding(False, f"SURVIVED {seeds} seeds of {mutant.scenario}")
    seed, reason = failures[0]["seed"], failures[0]["reason"]
    if stale := _STALE.search(reason):
        return _Finding(False, f"REFUSED: the patch is stale: {stale[0]}")
    if _play(mutant, ROOT, seed, 1):
        return _Finding(False, f"REFUSED: seed {seed} fails without the patch: {reason.splitlines()[0]}")
    return _Finding(True, f"seed {seed}: {reason.splitlines()[0]}")


def _play(mutant: Mutant, source: Path, seed: int, seeds: int) -> Any:
    """Return the failures, each with its `seed` and its `reason`."""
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
    return summary["failures" if "failures" in summary else "faults"]  # `sim values` calls them faults
