"""`sim values`: sends generated values through each carrier, a real gateway, a real Node.js process, and storage.

The seeds of a batch share one cluster for the carriers. For the borders they share one node, which starts twice on one
data directory. A job has one Node.js process.
"""

import argparse
import collections
import contextlib
import functools
import http.client
import json
import logging
import math
import os
import re
import subprocess
import sys
import tempfile
import time
import types
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final

import fdn
import fdn.sync
from fdn.cli.root import run
from fdn.hosting.processes.launcher import launch
from fdn.testing import eventually
from tools.clients.typescript_build import PACKAGE, TSC, build
from tools.sim.values import draws, json_types
from tools.sim.values import json_oracle as oracle
from tools.sim.values.batch import ENDS, play_carriers, source_of
from tools.sim.values.borders import Borders, ValueCase
from tools.sim.values.trips import ValueFault

__all__ = ("play", "play_seeds")

_BATCHES: Final = {"carriers": 10, "borders": 25}  # the seeds of a part that share their nodes
_BORDERS_STRIDE: Final = 4  # a seed's borders take as long as all its carriers
_KINDS: Final = (
    *("changed", "lost", "wrongly_refused", "refused_with_effect", "refused_without_path"),
    *("wrongly_accepted", "schema_disagrees", "bad_stub"),
)
_BORDERS: Final = ("python", "http", "typescript", "command", "constraint", "mutation", "storage", "reload", "stub")
_PARTS: Final = {
    "carriers": (*draws.FEATURES, *ENDS, "arrived", "refused"),
    "borders": (*json_types.FEATURES, *_BORDERS),
}
_SEEDS_SHOWN: Final = 20
_SHARE_UNIT: Final = 25  # fewer seeds are not worth another process
_SEEDS_FOR_ALL: Final = 200  # from which a part must reach all that `_PARTS` lists
_DESCRIBE_S: Final = 10.0  # after which the gateway asks for signatures again


def play(arguments: Sequence[str]) -> int:
    """Play, and return 1 after any fault."""
    parser = argparse.ArgumentParser(prog="python3 -m tools sim values", description=__doc__)
    parser.add_argument("--seeds", type=int, default=None, metavar="N", help="how many seeds (50)")
    parser.add_argument("--seed", type=int, default=None, metavar="S", help="the first; alone: print its type too")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, metavar="N", help="how many processes")
    parser.add_argument("--only", choices=list(_PARTS), help="play one part; otherwise each fourth seed has borders")
    parser.add_argument("--no-mypy", action="store_true", help="do not check the Python stubs with mypy")
    parser.add_argument("--no-typescript", action="store_true", help="use neither Node.js nor the TypeScript stubs")
    parser.add_argument("--no-shrink", action="store_true", help="no effect; `sim mutants` passes it to each generator")
    parser.add_argument("--json", action="store_true", help="a summary for programs")
    options = parser.parse_args(arguments)
    first = options.seed or 0
    count = options.seeds or (50 if options.seed is None else 1)
    seeds = range(first, first + count)
    logging.getLogger("fdn").setLevel(logging.CRITICAL)  # handlers fail on purpose
    for part, chosen in _parts(seeds, options.only).items():
        if count == 1 and chosen:
            print(f"# {part}\n{source_of(first) if part == 'carriers' else ValueCase(first).source}", file=sys.stderr)
    summary = play_seeds(
        seeds,
        only=options.only,
        uses_mypy=not options.no_mypy,
        uses_typescript=not options.no_typescript,
        jobs=options.jobs,
    )
    if options.json:
        print(json.dumps(summary, indent=2))
    else:
        for fault in summary["faults"]:
            print("seed {seed}, {kind} at {border}: {reason!a}".format(**fault))
        if summary["failed_seeds"]:
            print("failed seeds:", *summary["failed_seeds"])
        print(", ".join(f"{key} {summary[key]}" for key in ("seeds", "undeclarable", *_KINDS, "never_reached")))
    return 1 if summary["faults"] or summary["never_reached"] else 0


def play_seeds(
    seeds: range,
    *,
    only: str | None = None,
    uses_mypy: bool = True,
    uses_typescript: bool = True,
    jobs: int = 1,
) -> dict[str, Any]:
    """Return the summary of these seeds, with the first fault of each kind at each border or carrier.

    The fault of a whole batch has the batch's first seed.
    """
    parts = _parts(seeds, only)
    uses_typescript = uses_typescript and bool(parts.get("borders"))
    size = _SHARE_UNIT * math.ceil(len(seeds) / _SHARE_UNIT / jobs)
    shares = [_parts(seeds[at : at + size], only) for at in range(0, len(seeds), size)]
    with tempfile.TemporaryDirectory(prefix="fdn-values-") as name:
        program = build(Path(name), Path(__file__).with_name("relay.mjs"))[0] if uses_typescript else None
        folder = program.parent if program else Path(name)
        with ProcessPoolExecutor(jobs) if len(shares) > 1 else contextlib.nullcontext() as pool:
            played = [*(map if pool is None else pool.map)(functools.partial(_play_share, folder, program), shares)]
        faults = [*(it for found, _ in played for it in found), *_check_stubs(folder, uses_mypy, uses_typescript)]
    reached = sum((it for _, it in played), collections.Counter[str]())
    counts = collections.Counter(it.kind for it in faults)
    expected = [it for part, chosen in parts.items() if len(chosen) >= _SEEDS_FOR_ALL for it in _PARTS[part]]
    first_faults = {(it.kind, it.border): it for it in sorted(faults, reverse=True)}
    by_seed = {it.seed: it for it in sorted(faults, reverse=True)}  # a seed may not fail again in its replay
    return {
        "seeds": len(seeds),
        "undeclarable": reached.pop("undeclarable", 0),
        **{kind: counts[kind] for kind in _KINDS},
        "reached": dict(sorted(reached.items())),
        "never_reached": [it for it in expected if not reached[it]],
        "failed_seeds": sorted({it.seed for it in faults}),
        "faults": [it._asdict() for it in sorted({*first_faults.values(), *sorted(by_seed.values())[:_SEEDS_SHOWN]})],
    }


def _parts(seeds: range, only: str | None) -> dict[str, range]:
    """Return the seeds that each part plays."""
    if only is not None:
        return {only: seeds}
    return {"carriers": seeds, "borders": seeds[-seeds.start % _BORDERS_STRIDE :: _BORDERS_STRIDE]}


def _play_share(
    folder: Path, program: Path | None, parts: dict[str, range]
) -> tuple[list[ValueFault], collections.Counter[str]]:
    faults: list[ValueFault] = []
    reached: collections.Counter[str] = collections.Counter()
    relay = None
    if program is not None:
        relay = launch(["node", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    with relay or contextlib.nullcontext():
        for part, seeds in parts.items():
            for at in range(0, len(seeds), _BATCHES[part]):
                batch = seeds[at : at + _BATCHES[part]]
                if part == "carriers":
                    faults += play_carriers(batch, reached)
                else:
                    faults += _play_borders(batch, reached, folder, relay)
                if len(batch) < len(seeds):
                    failed = sorted({it.seed for it in faults})[-10:]
                    print(f"values: {part} of seeds {seeds[0]} to {batch[-1]}, failed {failed}", file=sys.stderr)
    return faults, reached


def _play_borders(
    seeds: range, reached: collections.Counter[str], folder: Path, relay: "subprocess.Popen[str] | None"
) -> list[ValueFault]:
    cases = [ValueCase(seed) for seed in seeds]
    app = fdn.App("values")
    declared = [it for it in cases if it.declare(app)]
    reached["undeclarable"] += len(cases) - len(declared)
    faults = _play_batch(app, declared, folder, relay) if declared else []
    for case in cases:
        faults += case.faults
        reached.update(case.reached)
        reached.update(case.drawer.used if case in declared else ())
        del sys.modules[f"values_{case.seed}"]
    return faults


def _play_batch(
    app: fdn.App, cases: list[ValueCase], folder: Path, relay: "subprocess.Popen[str] | None"
) -> list[ValueFault]:
    first = cases[0].seed
    faults = []
    with tempfile.TemporaryDirectory(dir=folder) as data_dir:
        with _node(app, data_dir) as borders:
            schemas = borders.openapi["components"]["schemas"]
            inputs = [borders.schema(it.path, "input") for it in cases]
            if why := oracle.check_schema({"$defs": schemas, "allOf": inputs}):
                faults.append(ValueFault(first, "schema_disagrees", "meta-schema", why))
            _point(relay, borders.address)
            borders.has_relay = relay is not None
            for case in cases:
                case.cross(borders)
            _point(relay, "")
        with _node(app, data_dir) as borders:
            for case in cases:
                case.reload(borders)
            for form, suffix in (("typescript", "ts"), ("python", "py")):
                path = folder / f"stubs_{first}.{suffix}"
                run(["schema", "--join", borders.address, "--timeout", "60s", "--format", form, "--out", str(path)])
            stubs = sys.modules[path.stem] = types.ModuleType(path.stem)
            try:
                exec(path.read_text(encoding="utf-8"), vars(stubs))  # noqa: S102
            except Exception as error:
                return [*faults, ValueFault(first, "bad_stub", "import", repr(error))]
            for case in cases:
                case.use_stub(borders, getattr(stubs, f"keep{case.seed}"))
    return faults


@contextlib.contextmanager
def _node(app: fdn.App, data_dir: str) -> Iterator[Borders]:
    parts = {"gateway": {"listen": "127.0.0.1:0"}}
    with fdn.sync.Node(app, name="values", bind="tcp://127.0.0.1:0", data_dir=data_dir, parts=parts) as node:
        port = int(node.stats().parts["gateway"].address.rpartition(":")[2])
        with (
            fdn.sync.Client(node.endpoint, timeout=30) as client,
            contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as gateway,
        ):
            borders = Borders(node.endpoint, client, gateway)

            def is_described() -> bool:  # on a busy machine, the gateway's first request for signatures may time out
                borders.openapi = borders.ask("GET", "/openapi.json")[1]
                if not (is_there := any(it.startswith("/v1/calls/echo") for it in borders.openapi["paths"])):
                    time.sleep(_DESCRIBE_S)
                return is_there

            eventually("the gateway has the signatures", is_described, 300)
            yield borders


def _point(relay: "subprocess.Popen[str] | None", address: str) -> None:
    """Move the Node.js process to a node, or with an empty address away from it."""
    if relay is None:
        return
    assert relay.stdout is not None
    print(address, file=relay.stdin, flush=True)
    if not relay.stdout.readline():
        raise RuntimeError("the Node.js process has ended")


def _check_stubs(folder: Path, uses_mypy: bool, uses_typescript: bool) -> Iterator[ValueFault]:
    types_of_node = ["--types", "node", "--typeRoots", str(PACKAGE / "node_modules" / "@types"), "--skipLibCheck"]
    checkers = {}
    if uses_typescript:
        checkers["ts"] = [str(TSC), "--strict", "--noEmit", "--module", "nodenext", *types_of_node]
    if uses_mypy:
        checkers["py"] = [sys.executable, "-m", "mypy", "--strict", "--no-error-summary"]
    for suffix, command in checkers.items():
        if files := [*map(str, folder.glob(f"stubs_*.{suffix}"))]:
            place = folder if suffix == "ts" else None  # mypy has its cache in the checkout
            done = subprocess.run([*command, *files], cwd=place, capture_output=True, text=True, check=False)
            for line in (done.stdout + done.stderr).splitlines() if done.returncode else ():
                found = re.search(r"stubs_(\d+)", line)
                yield ValueFault(int(found[1]) if found else -1, "bad_stub", suffix, line)
