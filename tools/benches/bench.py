"""`bench`: this checkout beside other systems in the same run. A run fails if a measurement is missing.

`cast`, `call` and `stream` run `fdn bench`. `--peers` measures all that concerns messages, and prints a table of the
targets. The peers are installed into .venv/peers (and from Debian, for root), or left out by name.
"""

import argparse
import contextlib
import importlib
import json
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from tools.runs import SOME, Misses, RunParser, Targets, exit_status, say

__all__ = ("BENCHES", "bench", "table", "verdict")

# The benchmarks with options of their own, and their modules in this package.
BENCHES: Final = {"nats": "peers.messaging", "work": "work"}
_KINDS: Final = ("cast", "call", "stream")
_DEFAULT_KINDS: Final = ("cast", "call")
# Written out, so that --help needs nothing but the standard library; a test holds them to those of tools.benches.peers.
_PEERS: Final = ("pyzmq", "pyzmq-asyncio", "erlang", "zenoh", "nats", "redis")
_PARTS: Final = ("side_by_side", "shared", "blob", "mixed", "overload", "load", "consensus", "imports", "cluster")
_AGAINST_GROUPS: Final = ("messages", "tcp", "shm", "work", "imports")


def verdict(results: Mapping[str, Any]) -> Misses:
    """Demand a rate from each result of `fdn bench`."""
    from fdn.bench.baseline import rates  # here, because fdn is only in .venv

    return Targets({"*.*": SOME})({kind: rates(result) for kind, result in results.items()})


def bench(root: Path, arguments: Sequence[str]) -> int:
    """Run `fdn bench` for casts, calls and streams, or the benchmark that the arguments select."""
    from fdn.cli.bench_options import note_ignored_settings  # here, because fdn is only in .venv

    note_ignored_settings()
    if arguments and arguments[0] in BENCHES:
        return int(importlib.import_module(f"tools.benches.{BENCHES[arguments[0]]}").run(arguments[1:]))
    parser = RunParser("bench", __doc__, json_file=True)
    parser.epilog = f"Each of these benchmarks has its own --help: {', '.join(BENCHES)}"
    parser.add_argument("kinds", nargs="*", metavar="KIND", help=f"{', '.join(_KINDS)} (default: cast call)")
    parser.names("--peers", _PEERS, "measure beside these")
    parser.option("--quick", False, "with --peers or --against: rough figures")
    parser.names("--parts", _PARTS, "with --peers")
    parser.add_argument("--against", metavar="COMMIT", help="messages, tasks, actors and imports beside that commit")
    parser.names("--only", _AGAINST_GROUPS, "with --against, measure only these groups")
    options = parser.parse_args(arguments)
    if options.against is not None:
        from tools.benches import against  # here, because it imports fdn, which is only in .venv

        return against.run(root, options.against, 1 if options.quick else against.ROUNDS, options.json, options.only)
    if options.json == Path("-"):
        return _to_standard_output(root, arguments)
    kinds = options.kinds or _DEFAULT_KINDS
    if unknown := [kind for kind in kinds if kind not in _KINDS]:
        parser.error(f"{unknown[0]!r} is none of {', '.join(_KINDS)}")
    if options.peers is not None:
        if options.kinds:
            parser.error("--peers is a run of its own: leave out the rest, or see --parts")
        return _suite(root, options)
    results: dict[str, Any] = {}
    for kind in kinds:
        command = [str(Path(sys.prefix, "bin", "fdn")), "bench", kind, "--json"]
        done = subprocess.run(command, cwd=root, stdout=subprocess.PIPE, check=False)
        if done.returncode:
            say(f"tools: `fdn bench {kind}` ended with exit status {done.returncode}")
            return done.returncode
        results[kind] = json.loads(done.stdout)
        print("\n".join(table(kind, results[kind])))
    if options.json is not None:
        options.json.write_text(json.dumps(results, indent=2) + "\n", encoding="utf-8")
    return exit_status(verdict(results))


def table(kind: str, result: Mapping[str, Any]) -> list[str]:
    """Format one result: each number, bare pyzmq's number (`raw`) if there is one, and their ratio."""
    raw = result.get("raw", {})
    beside_title = f"{'bare pyzmq':>14}{'ratio':>9}" if raw else ""
    lines = [f"{kind:<22}{'fdn':>14}{beside_title}"]
    for name, value in result.items():
        if isinstance(value, bool) or not isinstance(value, int | float):
            continue
        beside = raw.get(name)
        compared = f"{beside:>14,.0f}{value / beside:>9.2f}" if beside else ""
        lines.append(f"  {name:<20}{_figure(value):>14}{compared}")
    return [*lines, ""]


def _to_standard_output(root: Path, arguments: Sequence[str]) -> int:
    """Print only the JSON to standard output, and the tables to standard error."""
    with tempfile.NamedTemporaryFile("r", encoding="utf-8") as file:
        with contextlib.redirect_stdout(sys.stderr):
            status = bench(root, [*arguments, "--json", file.name])
        print(file.read(), end="")
    return status


def _suite(root: Path, options: argparse.Namespace) -> int:
    from tools.benches.peers import suite

    fields: dict[str, Any] = {"peers": options.peers, "say": suite.progress}
    if options.parts is not None:
        fields["parts"] = options.parts
    plan = suite.SuitePlan.quick(**fields) if options.quick else suite.SuitePlan(**fields)
    return suite.run(root, plan, options.json)


def _figure(value: Any) -> str:
    return f"{value:,.2f}" if isinstance(value, float) and value < 10 else f"{value:,.0f}"
