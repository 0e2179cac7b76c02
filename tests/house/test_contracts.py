"""The import contracts of setup.cfg hold, and each of them catches a violation planted in a copy."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PACKAGES = ("fdn", "transports", "topologies", "consensus")

POINT_DOWN = "Imports point down"
LOWER_PACKAGES = "The lower packages do not know fdn"
PURE = "The cores are pure"
ZEROMQ = "Only fdn.transports.zmq talks ZeroMQ"
CLIENT = "The client's protocol core is pure"
TERMINAL = "Only the command line draws on the terminal"

# (package, what is imported there, the contracts that forbid it)
PLANTS = [
    ("fdn.topologies", "zmq", {PURE, ZEROMQ}),
    ("fdn.topologies", "time", {PURE}),  # of the standard library
    ("fdn.topologies", "asyncio", {PURE}),
    ("fdn.consensus", "socket", {PURE}),
    ("fdn.consensus", "threading", {PURE}),
    ("fdn.transports", "fdn.errors", {LOWER_PACKAGES, POINT_DOWN}),
    ("fdn.topologies", "fdn.transports", {POINT_DOWN, LOWER_PACKAGES}),
    ("fdn.transports", "fdn.consensus", {POINT_DOWN, LOWER_PACKAGES}),
    ("fdn.consensus", "fdn.migrations", {POINT_DOWN, LOWER_PACKAGES}),
    ("fdn.runtime", "fdn.calls", {POINT_DOWN}),
    ("fdn.calls", "zmq", {ZEROMQ}),
    ("fdn.client", "asyncio", {CLIENT}),
    ("fdn.client", "msgspec", {CLIENT}),
    ("fdn.client", "zmq", {CLIENT, ZEROMQ}),
    ("fdn.calls", "click", {TERMINAL}),
    ("fdn.runtime", "structlog", {TERMINAL}),
]


def copy_packages(into: Path) -> None:
    for package in PACKAGES:
        shutil.copytree(ROOT / package, into / package, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy2(ROOT / "setup.cfg", into)


def lint_imports(root: Path) -> tuple[int, str]:
    done = subprocess.run(
        [Path(sys.executable).parent / "lint-imports", "--no-logo", "--no-cache"],
        cwd=root,
        env={**os.environ, "COLUMNS": "200", "NO_COLOR": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=50,
        check=False,
    )
    return done.returncode, done.stdout


def planted_module(package: str, imported: str) -> str:
    """A new module, except in the client, whose contract names its pure modules one by one."""
    return "fdn.client.core" if package == "fdn.client" else f"{package}.planted_{imported.replace('.', '_')}"


@pytest.fixture(scope="module")
def findings(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """What is said of a copy that holds all the plants: the section of each broken contract, by name."""
    root = tmp_path_factory.mktemp("planted")
    copy_packages(root)
    for package, imported, _ in PLANTS:
        file = root.joinpath(*planted_module(package, imported).split(".")).with_suffix(".py")
        # Inside a function: an import that runs late is an import all the same.
        with file.open("a", encoding="utf-8") as stream:
            stream.write(f"def late() -> None:\n    import {imported}\n")
    status, output = lint_imports(root)
    assert status == 1, output
    sections: dict[str, str] = {}
    names = {POINT_DOWN, LOWER_PACKAGES, PURE, ZEROMQ, CLIENT, TERMINAL}
    current = ""
    for line in output.partition("Broken contracts")[2].splitlines():
        current = line if line in names else current
        sections[current] = sections.get(current, "") + line + "\n"
    return sections


def test_contracts_hold(tmp_path: Path):
    copy_packages(tmp_path)
    status, output = lint_imports(tmp_path)
    assert status == 0, output


@pytest.mark.parametrize(
    ("package", "imported", "contracts"),
    PLANTS,
    ids=[f"{package} imports {imported}" for package, imported, _ in PLANTS],
)
def test_planted_violation_is_caught(package: str, imported: str, contracts: set[str], findings: dict[str, str]):
    edge = f"{planted_module(package, imported)} -> {imported} "
    assert {name for name, section in findings.items() if edge in section} == contracts
