"""The subcommands of `python3 -m tools`, and the switch into their virtual environment.

A subcommand runs inside `.venv`. Under any other Python, this module first creates or completes `.venv`, and then
replaces the process with that interpreter (`exec`). So signals, exit status and the terminal belong to the subcommand.
"""

import argparse
import dataclasses
import importlib
import os
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NoReturn

from tools import environment, release
from tools.benches import bench
from tools.docs import word_count
from tools.progress import StepFailedError
from tools.soaks import SOAKS
from tools.testing import checks, components

__all__ = ("VERBS", "Verb", "main", "usage")

ROOT: Final = Path(__file__).resolve().parent.parent

INTERRUPTED: Final = 130


@dataclasses.dataclass(frozen=True, slots=True)
class Verb:
    """One subcommand: its summary, the extras that it needs installed, and the function that runs it.

    Attributes:
        options: The text of `--help`. None leaves `--help` to the subcommand's own parser, which needs `.venv`.
    """

    summary: str
    extras: frozenset[str]
    run: Callable[[Path, Sequence[str]], int]
    options: str | None = None


def demo(root: Path, arguments: Sequence[str]) -> int:
    """Replace this process with `fdn up 3 --demo`. It returns only in tests."""
    del root
    command = [str(Path(sys.prefix, "bin", "fdn")), "up", "3", "--demo", *arguments]
    os.execv(command[0], command)


def test(root: Path, arguments: Sequence[str]) -> int:
    """Run `checks.test`, and install the programs that tests talk to. The core of the suite needs none."""
    answers = {"--install-system": True, "--yes": True, "--no-install-system": False}
    allowed = next((answers[word] for word in reversed(arguments) if word in answers), None)
    parser = argparse.ArgumentParser("python3 -m tools test", add_help=False, allow_abbrev=False)
    parser.add_argument("--python")
    options, rest = parser.parse_known_args([word for word in arguments if word not in answers])
    python = str(environment.ensure(root, _DEV, os.path.expanduser(options.python))) if options.python else ""

    def install() -> None:
        if allowed or not checks.runs_core(rest):
            print(components.ensure(root, install_system=allowed), flush=True)

    return checks.test(root, rest, install, python)


def docs(root: Path, arguments: Sequence[str]) -> int:
    """Count the manual's words and run its tests, or run the task that an option selects."""
    match arguments:
        case ["--site", *folders] if len(folders) <= 1:
            from tools.docs import site  # here, because it imports fdn, which is only in .venv

            folder = Path(*folders).absolute() if folders else root / "build" / "site"
            status = site.build(root, folder)
            print(f"To read the site, run: python3 -m http.server --bind 127.0.0.1 --directory {folder}")
            return status
        case ["--picture"]:
            from tools.docs import picture  # here, because it imports fdn, which is only in .venv

            print(picture.write(root))
            return 0
        case ["--screenshots"]:
            from tools.docs import screenshots  # here, because it imports fdn, which is only in .venv

            print(screenshots.write(root))
            return 0
    if [*arguments] != ["--write"]:
        print(f"The manual has {word_count.handwritten(root):,} handwritten words.")
        return checks.become_pytest(root, ["tests/docs", *arguments])
    from tools.docs import (
        performance,  # here, because these modules import fdn, which is only in .venv
        reference,
    )

    changed = [*reference.write(root), *performance.write(root)]
    print("\n".join(changed) or "the pages are up to date")
    return 0


def sim(root: Path, arguments: Sequence[str]) -> int:
    """Play a scenario of `tools.sim`."""
    del root
    from tools.sim import command as player  # here, because it imports fdn, which is only in .venv

    return player.play(arguments)


def soak(root: Path, arguments: Sequence[str]) -> int:
    """Run the named soak, or the long tests."""
    if arguments[:1] == ["tests"]:
        return checks.long_tests(root, arguments[1:])
    parser = argparse.ArgumentParser("python3 -m tools soak", description="Each soak has its own --help.")
    parser.add_argument("name", choices=[*SOAKS, "tests"])
    name = parser.parse_args(arguments[:1]).name
    from fdn.cli.bench_options import note_ignored_settings  # here, because fdn is only in .venv

    note_ignored_settings()
    return int(importlib.import_module(f"tools.soaks.{SOAKS[name]}").run(arguments[1:]))


def fuzz(root: Path, arguments: Sequence[str]) -> int:
    """A hostile peer against real nodes."""
    del root
    from tools.fuzzing import fuzz as fuzzer  # here, because it imports fdn, which is only in .venv

    return fuzzer.run(arguments)


_RUN: Final = frozenset[str]()
_DEV: Final = frozenset({"dev"})
_TEST_OPTIONS: Final = """
  --all                   the whole suite, with other languages, outside servers and the manual's snippets
  --rest                  the tests outside the core
  --quick                 the checks, the short unit tests, and the tests of the folders that differ from main
  --long                  the whole suite, further seeds and the whole benchmarks
  --coverage              report the lines that ran, by package, subprocesses included
  -n0                     run the tests in one process, as for --pdb
  --python PROGRAM        run the tests with another interpreter, in its own environment inside .venv
  --no-check              skip format, lint, types and import contracts
  --record-durations      write the seconds of each slow file to tests/durations.txt
  --install-system, --yes install missing Debian packages without asking (as root)
  --no-install-system     install nothing outside the checkout, and skip the tests that need more

The core (tests/core.txt) needs no root and no system package. A path, -k or -m chooses from the whole suite.
Beyond the core, the command lists the missing Debian packages and asks. Without a terminal, the answer is no.
"""
_DOCS_OPTIONS: Final = """
  --write             regenerate the reference pages and the tables of figures
  --site [FOLDER]     build the site with its search, in FOLDER (default build/site)
  --picture           record the first service's picture from three real processes
  --screenshots       photograph the dashboard of a real cluster with Chromium (six minutes)
"""

VERBS: Final = {
    "demo": Verb(
        "a cluster of three processes at real work; arguments go to `fdn up 3 --demo` (try --exit)", _RUN, demo
    ),
    "test": Verb(
        "check, then the core tests; --all runs every test; arguments go to pytest; --help", _DEV, test, _TEST_OPTIONS
    ),
    "check": Verb("format, lint, types, import contracts, layout", _DEV, checks.check, ""),
    "bench": Verb(
        "casts and calls beside bare pyzmq; `bench nats`: events and calls beside NATS; --help", _DEV, bench.bench
    ),
    "sim": Verb("a scenario in virtual time with many seeds; a failure comes with its replay; --help", _DEV, sim),
    "soak": Verb(
        f"real nodes under faults; one of {', '.join(SOAKS)}, tests; --help",
        _DEV,
        soak,
    ),
    "fuzz": Verb("a hostile peer with real sockets against real nodes: crashes, memory, latency; --help", _RUN, fuzz),
    "docs": Verb("run every snippet and check every link; arguments go to pytest; --help", _DEV, docs, _DOCS_OPTIONS),
    "release": Verb(
        "wheel and source archive in dist/; wheel and git URL run the README's example", _DEV, release.release, ""
    ),
}


def usage() -> str:
    """The help: one line a verb."""
    lines = (f"  {name:<9}{verb.summary}" for name, verb in VERBS.items())
    return "\n".join(
        (
            "usage: python3 -m tools VERB [ARGUMENTS]    (in the checkout; elsewhere: python3 PATH/tools VERB)",
            "",
            *lines,
            "",
            "The first run makes .venv in the checkout and installs fdn there.",
            "`test --all` asks before it installs a package on the system.",
        )
    )


def main(arguments: Sequence[str]) -> int:
    """Run one verb and return its exit status: 2 for a wrong verb, 130 when interrupted."""
    if not arguments or arguments[0] in ("-h", "--help", "help"):
        print(usage(), file=sys.stdout if arguments else sys.stderr)
        return 0 if arguments else 2
    name, *rest = arguments
    verb = VERBS.get(name)
    if verb is None:
        print(f"tools: no verb {name!r}; there are: {', '.join(VERBS)}\n\n{usage()}", file=sys.stderr)
        return 2
    wants_help = "--help" in rest or "-h" in rest
    if wants_help and (verb.options is not None or not environment.is_complete(ROOT, verb.extras)):
        options = (
            "\nAfter the first run has made .venv, --help lists every option.\n"
            if verb.options is None
            else verb.options
        )
        print(
            f"usage: python3 -m tools {name} [ARGUMENTS]\n\n{verb.summary.removesuffix('; --help')}\n{options}", end=""
        )
        return 0
    # Container images often set this. Each of the many processes would then compile fdn again, about 1 s each.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    signal.signal(signal.SIGTERM, _end)  # for the installation only: `exec` puts the default back
    try:
        python = environment.ensure(ROOT, verb.extras)
        if not environment.is_current(ROOT):
            os.execv(python, [str(python), str(ROOT / "tools"), *arguments])
        os.chdir(ROOT)
        return verb.run(ROOT, rest)
    except StepFailedError as error:
        print(f"tools: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("\ntools: interrupted", file=sys.stderr)
        return INTERRUPTED


def _end(number: int, frame: object) -> NoReturn:
    """Exit through SystemExit, so that clean-up code also terminates the running command."""
    del frame
    sys.exit(128 + number)
