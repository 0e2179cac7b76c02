"""The other libraries of the benchmarks: their installation and their servers."""

import os
import shutil
from pathlib import Path

import pytest

from tools.benches.peers import environment, servers
from tools.progress import StepFailedError

ROOT = Path(__file__).parents[2]


class Installer:
    """Stands in for `venv`, pip and apt-get: what they were asked for, and whether they can."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.commands: list[list[str]] = []
        self.programs: set[str] = set()
        self.missing: set[str] = set()
        monkeypatch.setattr(environment, "run_quietly", self.run)
        monkeypatch.setattr(shutil, "which", lambda name: name if name in self.programs | {"apt-get"} else None)
        monkeypatch.setattr(os, "geteuid", lambda: 0)

    def run(self, title: str, command: list[str], cwd: Path) -> tuple[bool, str]:
        self.commands.append(command)
        if any(wanted in argument for wanted in self.missing for argument in command):
            return False, "no network"
        if "venv" in command:
            (self.root / ".venv" / "peers" / "bin").mkdir(parents=True, exist_ok=True)
            (self.root / ".venv" / "peers" / "bin" / "python").touch()
        if command[:2] == ["apt-get", "install"]:
            self.programs |= {program for programs, name in environment.DEBIAN.values() for program in programs}
        return True, ""


@pytest.fixture
def installer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Installer:
    return Installer(tmp_path, monkeypatch)


def test_each_peer_is_installed_once(tmp_path: Path, installer: Installer) -> None:
    for _ in range(2):
        assert environment.ensure(tmp_path, "nats") == tmp_path / ".venv" / "peers" / "bin" / "python"
    assert len(installer.commands) == 2
    assert installer.commands[1][5:] == sorted(environment.REQUIREMENTS["nats"])
    environment.ensure(tmp_path, "nats", "zenoh")
    assert [command[-1] for command in installer.commands[2:]] == [*environment.REQUIREMENTS["zenoh"]]
    stamp = tmp_path / ".venv" / "peers" / "requirements"
    stamp.write_text(stamp.read_text().replace("3.", "4.", 1))  # another Python: all of it anew
    environment.ensure(tmp_path, "nats")
    assert "--clear" in installer.commands[3]
    installer.missing.add("redis")
    with pytest.raises(StepFailedError, match="no network"):
        environment.ensure(tmp_path, "redis")


def test_an_unavailable_peer_is_skipped_and_named(tmp_path: Path, installer: Installer) -> None:
    installer.missing |= {"eclipse-zenoh", "erlang-base"}
    python, reasons = environment.ensure_all(tmp_path, ("pyzmq", "erlang", "zenoh", "redis"))
    assert python == tmp_path / ".venv" / "peers" / "bin" / "python"
    assert reasons == {
        "erlang": "not installed: escript, epmd (Debian: erlang-base)",
        "zenoh": "installing eclipse-zenoh>=1,<2: failed. The command was",
    }
    assert ["apt-get", "update"] in installer.commands
    assert "redis-server" in installer.programs


def test_none_of_them_is_a_dependency_of_fdn() -> None:
    packages = (ROOT / "setup.cfg").read_text(encoding="utf-8")
    assert [name for name in environment.REQUIREMENTS if name in packages] == []


def test_a_server_that_does_not_start_reports_why(tmp_path: Path) -> None:
    broken = tmp_path / "nats-server"
    broken.write_text("#!/bin/sh\necho no port today\nexit 1\n")
    broken.chmod(0o755)
    with pytest.raises(StepFailedError, match="no port today"), servers.nats(broken):
        pass
