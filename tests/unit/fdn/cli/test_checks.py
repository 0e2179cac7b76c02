import importlib
import importlib.metadata
import os
import resource
import shutil
import socket
import subprocess
import sys
import time
import types
from collections.abc import Iterator
from pathlib import Path

import pytest

from fdn.cli.context_store import ClusterContext
from fdn.cli.options import Invocation
from fdn.hosting.processes.ports import free_port
from fdn.services.doctor.commands import machine_checks
from fdn.services.doctor.commands.machine_checks import CheckResult, Verdict, examine_machine
from fdn.settings import setting_fields


@pytest.fixture
def listener() -> Iterator[int]:
    """A port where somebody listens."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


@pytest.fixture
def closed_port() -> int:
    return free_port()


def test_every_check_returns_a_result_and_names_are_unique() -> None:
    found = examine_machine(Invocation())
    names = [check.name for check in found]
    assert len(names) == len(set(names))
    expected = {
        "python",
        "libzmq",
        "sqlite",
        "packages",
        "file descriptors",
        "clock",
        "shared memory",
        "loopback",
        "configuration",
        "context",
    }
    assert expected <= set(names)
    assert all(check.detail for check in found)
    assert all(check.hint for check in found if check.verdict is not Verdict.OK)


def zmq_twin(version: tuple[int, int, int], *features: str) -> types.SimpleNamespace:
    return types.SimpleNamespace(
        zmq_version_info=lambda: version,
        zmq_version=lambda: ".".join(map(str, version)),
        pyzmq_version=lambda: "27",
        has=features.__contains__,
    )


@pytest.mark.parametrize(
    ("twin", "verdict", "said"),
    [
        (zmq_twin((4, 3, 5), "curve", "ipc"), Verdict.OK, "with curve and ipc"),
        (zmq_twin((4, 3, 5), "ipc"), Verdict.FAIL, "without curve"),
        (zmq_twin((4, 3, 5)), Verdict.FAIL, "without curve and ipc"),
        (zmq_twin((4, 2, 0), "curve", "ipc"), Verdict.FAIL, "needs 4.3.4"),
    ],
)
def test_libzmq(twin: object, verdict: Verdict, said: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib, "import_module", lambda name: twin)
    found = machine_checks._libzmq()
    assert found.verdict is verdict
    assert said in found.detail


def test_a_pyzmq_that_cannot_be_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(name: str) -> object:
        raise ImportError("libzmq.so.5: cannot open shared object file")

    monkeypatch.setattr(importlib, "import_module", broken)
    assert machine_checks._libzmq().verdict is Verdict.FAIL
    assert "libzmq.so.5" in machine_checks._libzmq().detail


def test_another_distribution_with_one_of_our_names(monkeypatch: pytest.MonkeyPatch) -> None:
    owners = {"fdn": ["fdn-cluster", "fdn"], "transports": ["fdn-cluster", "buses"], "topologies": ["graphs"]}
    monkeypatch.setattr(importlib.metadata, "packages_distributions", lambda: owners)
    found = machine_checks._packages()
    assert found.verdict is Verdict.FAIL
    assert found.detail == "fdn is also in fdn"
    monkeypatch.setattr(importlib.metadata, "packages_distributions", dict)
    assert machine_checks._packages().verdict is Verdict.OK


@pytest.mark.parametrize(
    ("limit", "verdict"),
    [
        ((128, 1024), Verdict.FAIL),
        ((1024, 4096), Verdict.WARN),
        ((65536, 65536), Verdict.OK),
        ((resource.RLIM_INFINITY,) * 2, Verdict.OK),
    ],
)
def test_descriptors(limit: tuple[int, int], verdict: Verdict, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda which: limit)
    assert machine_checks._descriptors().verdict is verdict


def test_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    assert machine_checks._clock().verdict is Verdict.OK
    monkeypatch.delattr(time, "CLOCK_BOOTTIME", raising=False)
    assert "no boottime" in machine_checks._clock().detail
    monkeypatch.setattr(time, "get_clock_info", lambda name: types.SimpleNamespace(resolution=0.0156))
    assert machine_checks._clock().detail == "monotonic, in steps of 15.6 ms"


def test_shared_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert machine_checks._shared_memory(tmp_path).detail.endswith(f"free in {tmp_path}")
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: types.SimpleNamespace(free=1024))
    assert machine_checks._shared_memory(tmp_path) == CheckResult(
        "shared memory",
        Verdict.WARN,
        f"1KiB free in {tmp_path}",
        "free some, or give the container more: docker run --shm-size=1g",
    )
    monkeypatch.setattr(os, "access", lambda path, mode: False)
    assert machine_checks._shared_memory(tmp_path).verdict is Verdict.WARN
    assert "there is no" in machine_checks._shared_memory(tmp_path / "gone").detail


def test_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    assert machine_checks._loopback("loopback", socket.AF_INET, "127.0.0.1").verdict is Verdict.OK

    def down(*args: object, **kwargs: object) -> socket.socket:
        raise OSError(99, "Cannot assign requested address")

    monkeypatch.setattr(socket, "create_server", down)
    assert machine_checks._loopback("loopback", socket.AF_INET, "127.0.0.1").verdict is Verdict.FAIL
    # Without IPv6 most clusters are fine.
    assert machine_checks._loopback("loopback ipv6", socket.AF_INET6, "::1").verdict is Verdict.WARN


@pytest.mark.parametrize(
    ("taken", "verdict", "said"),
    [
        (set(), Verdict.OK, "free on"),
        ({7400, 7401, 7402, 7403}, Verdict.OK, "by a node that runs"),
        ({7401}, Verdict.WARN, "in use on 127.0.0.1: 7401"),
    ],
)
def test_ports(taken: set[int], verdict: Verdict, said: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_checks, "_is_free", lambda port: port not in taken)
    found = machine_checks._ports(machine_checks._base_of({}))
    assert (found.name, found.verdict) == ("ports 7400-7403", verdict)
    assert said in found.detail


@pytest.mark.parametrize(("bind", "ports"), [("127.0.0.1:9100+", range(9100, 9104)), ("tcp://127.0.0.1:0", ())])
def test_only_the_configured_ports_are_probed(bind, ports, monkeypatch):
    probed = []
    monkeypatch.setattr(machine_checks, "_is_free", probed.append)
    examine_machine(Invocation(env={"FDN_BIND": bind}))
    assert probed == [*ports]


def test_whether_a_port_is_free(listener: int, closed_port: int) -> None:
    assert not machine_checks._is_free(listener)
    assert machine_checks._is_free(closed_port)


def test_configuration() -> None:
    Path("fdn.toml").write_text('cluster = "blue"')
    (found,) = machine_checks._configuration({})
    count = len(list(setting_fields()))
    assert (found.verdict, found.detail) == (Verdict.OK, f"fdn.toml; 1 of {count} settings given, the rest default")
    _, environment = machine_checks._configuration({"FDN_JION": "a:1"})
    assert (environment.verdict, environment.name) == (Verdict.WARN, "environment")
    assert "did you mean FDN_JOIN?" in environment.detail
    Path("fdn.toml").write_text("clutser = 1")
    (found,) = machine_checks._configuration({})
    assert found == CheckResult(
        "configuration", Verdict.FAIL, "fdn.toml:1: unknown key clutser", "did you mean cluster?"
    )


def test_context(listener: int, closed_port: int) -> None:
    invocation = Invocation(timeout_s=1.0)
    assert machine_checks._context(invocation).detail == "none in use"
    up, down = f"tcp://127.0.0.1:{listener}", f"tcp://127.0.0.1:{closed_port}"
    invocation.contexts.write("up", ClusterContext(join=(down, up)))
    invocation.contexts.use("up")
    assert machine_checks._context(invocation).detail == f"up: {up} answers"
    invocation.contexts.write("up", ClusterContext(join=(down,)))
    found = machine_checks._context(invocation)
    assert (found.verdict, found.detail) == (Verdict.FAIL, f"up: {down}: Connection refused")


def test_a_context_whose_cluster_has_ended() -> None:
    with subprocess.Popen([sys.executable, "-c", ""]) as process:
        process.wait(timeout=30)
    invocation = Invocation()
    invocation.contexts.write("up", ClusterContext(join=("h:1",), pid=process.pid))
    invocation.contexts.use("up")
    assert machine_checks._context(invocation).verdict is Verdict.WARN
    invocation.context = "up"
    assert machine_checks._context(invocation).verdict is Verdict.FAIL
