"""What some tests need: found, installed, or missing with the reason."""

import io
import json
import os
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from tools.testing import components

DEBIAN = [name for name, one in components.PROGRAMS.items() if one.source == "Debian" and not one.is_service]
SCRIPTS = [each.program for each in components.SCRIPTS.values()]
ROOT = Path(__file__).parents[2]


class Machine:
    """Stands in for the machine: which programs there are, and what commands do."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.programs = {"node", "npm", "cc", "make", "apt-get", "micromamba", *components.PROGRAMS, *SCRIPTS}
        self.libzmq = True
        self.scripts_run = True  # the programs of the other languages find what they need
        self.online = True
        self.listed = True  # the list of Debian's packages is there
        self.installs: list[list[str]] = []
        monkeypatch.setattr(shutil, "which", lambda name, path="": name if name in self.programs else None)
        monkeypatch.setattr(os, "geteuid", lambda: 0)
        monkeypatch.setattr(subprocess, "run", self.run)
        monkeypatch.setattr(components, "run_quietly", self.install)

    def run(self, command: Sequence[str], **how: object) -> "subprocess.CompletedProcess[str]":
        good = self.libzmq if command[0] == "cc" else self.scripts_run or command[0] == "node"
        return subprocess.CompletedProcess(command, 0 if good else 1, stdout="" if good else "zmq.h: not found\n")

    def install(self, title: str, command: list[str], cwd: Path) -> tuple[bool, str]:
        self.installs.append(command)
        if command[0] == "npm" and self.online:
            self.put_zeromq("6.8.0")
        elif command[:2] == ["apt-get", "install"] and self.listed:
            self.libzmq = self.scripts_run = True
            self.programs |= {"cc", "make", *DEBIAN, *SCRIPTS}
        elif command[:2] == ["apt-get", "update"] and self.online:
            self.listed = True
        elif command[:2] == ["micromamba", "create"] and self.online:
            self.programs.add(command[-1])
        elif command[:2] == ["apt-get", "download"] and self.online:
            (cwd / "it.deb").write_text("")
        elif command[:2] == ["dpkg", "--extract"]:
            self.programs.add(cwd.name)
        elif "pip" in command and self.online:
            self.put_kmock()
        else:
            return False, "no network"
        return True, ""

    def put_kmock(self) -> None:
        (self.root / components.KMOCK / "kmock").mkdir(parents=True)

    def put_zeromq(self, version: str) -> None:
        package = self.root / components.NODE_FOLDER / "node_modules" / "zeromq" / "package.json"
        package.parent.mkdir(parents=True, exist_ok=True)
        package.write_text(json.dumps({"version": version}))


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    folder = tmp_path / components.NODE_FOLDER
    folder.mkdir(parents=True)
    folder.joinpath("package.json").write_text(json.dumps({"dependencies": {"zeromq": "6.8.0"}}))
    fresh = Machine(tmp_path, monkeypatch)
    fresh.put_zeromq("6.8.0")
    shutil.copytree(folder, tmp_path / components.TYPESCRIPT_FOLDER)
    for name in ("openapi_python_client", "ipykernel", "PySide6", "streamlit", "uvicorn"):
        (components.library_folder(name, tmp_path) / name).mkdir(parents=True)
    fresh.put_kmock()
    return fresh


def test_present_components_are_not_installed(machine: Machine) -> None:
    said = components.ensure(machine.root, install_system=True)
    assert said.startswith(
        "components: Node.js with zeromq found; C with libzmq found; dnsmasq found; dig found; etcd found"
    )
    assert said.count("found") == 8 + len(SCRIPTS) + len(components.PROGRAMS)
    assert machine.installs == []


def test_missing_components_are_installed(machine: Machine) -> None:
    machine.libzmq = False
    machine.programs.remove("make")
    machine.put_zeromq("6.0.0")
    said = components.ensure(machine.root, install_system=True)
    assert said.startswith("components: Node.js with zeromq installed; C with libzmq installed; dnsmasq found; ")
    apt, npm = machine.installs
    assert npm[:2] == ["npm", "ci"]
    assert "--ignore-scripts" in npm
    assert apt[-2:] == ["libzmq3-dev", "make"]


def test_programs_come_from_who_packages_them(machine: Machine) -> None:
    machine.programs -= {"dig", "vmagent", "traefik"}
    (machine.root / components.KMOCK / "kmock").rmdir()
    said = components.ensure(machine.root, install_system=True)
    for name in ("dig", "vmagent", "traefik", "kmock"):
        assert f"{name} installed" in said
    apt, download, unpack, conda, pip = machine.installs
    assert apt[-1] == "bind9-dnsutils"
    assert download[-1] == "victoria-metrics"  # to install it would have it run from now on
    assert unpack[-1] == "."
    assert conda[-3:] == ["--channel", "conda-forge", "traefik"]
    assert pip[-1] == "kmock==0.8"


def test_list_of_packages_is_fetched_when_there_is_none(machine: Machine) -> None:
    machine.libzmq = machine.listed = False
    assert "C with libzmq installed; dnsmasq found" in components.ensure(machine.root, install_system=True)
    assert [command[1] for command in machine.installs] == ["install", "update", "install"]


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda it: it.programs.discard("node"), "Node.js is not installed"),
        (lambda it: it.put_zeromq("5.0.0"), "zeromq is 5.0.0, tests/interop/node/package.json wants 6.8.0"),
        (lambda it: setattr(it, "libzmq", False), "not installed: zmq.h (Debian: libzmq3-dev)"),
        (lambda it: it.programs.discard("dnsmasq"), "not installed: dnsmasq (Debian: dnsmasq-base)"),
        (lambda it: it.programs.discard("traefik"), "not installed: traefik (conda-forge: traefik)"),
        (lambda it: it.programs.discard("cc"), "not installed: cc, zmq.h (Debian: gcc libzmq3-dev)"),
    ],
)
def test_without_network_the_reason_is_named(
    machine: Machine, spoil: Callable[[Machine], None], reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.online = machine.listed = False
    spoil(machine)
    said = components.ensure(machine.root, install_system=True)
    assert f"MISSING, its tests are skipped: {reason}" in said
    assert said.count("MISSING") == 1


def test_languages_are_installed_together_with_what_they_need(machine: Machine) -> None:
    machine.programs -= {"ruby", "erlc"}
    assert "Ruby installed; PHP found; Erlang installed" in components.ensure(machine.root, install_system=True)
    install = ["apt-get", "install", "--yes", "--no-install-recommends", "erlang-base", "libzmq5", "ruby"]
    assert machine.installs == [install]


def test_a_language_that_cannot_be_had_is_named(machine: Machine) -> None:
    machine.online = machine.listed = False
    machine.programs.discard("ruby")
    said = components.ensure(machine.root, install_system=True)
    assert "Ruby MISSING, its tests are skipped: ruby is not installed (Debian: ruby libzmq5)" in said


def test_nothing_is_installed_by_somebody_who_may_not(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    machine.libzmq = False
    assert "MISSING" in components.ensure(machine.root, install_system=True)
    assert machine.installs == []


@pytest.mark.parametrize(
    ("flag", "terminal", "typed", "installed"),
    [
        (None, True, " Yes\n", True),
        (None, True, "\n", False),
        (None, True, "", False),
        (None, False, "y\n", False),
        (False, True, "y\n", False),
    ],
)
def test_system_packages_are_named_and_need_consent(machine, monkeypatch, capsys, flag, terminal, typed, installed):
    keyboard, asked = io.StringIO(typed), []
    keyboard.isatty = lambda: terminal
    monkeypatch.setattr("sys.stdin", keyboard)
    monkeypatch.setattr(components, "_lacking_for_c", lambda root: ["zmq.h"])
    monkeypatch.setattr(components, "_install_debian", lambda root, packages: asked.extend(packages))
    components.ensure(machine.root, install_system=flag)
    assert "on the system: libzmq3-dev" in capsys.readouterr().out
    assert asked == ["libzmq3-dev"] * installed


def test_packages_are_pinned_and_no_registry_is_named() -> None:
    folder = ROOT / components.NODE_FOLDER
    package, lock = (json.loads((folder / name).read_text()) for name in ("package.json", "package-lock.json"))
    assert lock["packages"][""]["dependencies"] == package["dependencies"]
    for name, locked in lock["packages"].items():
        assert "resolved" not in locked, name
        assert name == "" or locked["integrity"].startswith("sha512-")
