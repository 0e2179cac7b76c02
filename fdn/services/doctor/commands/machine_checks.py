"""The checks of `fdn doctor` for this machine, and `CheckResult`, which all checks return.

A check reports a failure as its result, and never raises.
"""

import contextlib
import enum
import importlib
import os
import platform
import resource
import shutil
import socket
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fdn.cli.options import DEFAULT_TARGET, Invocation
from fdn.errors import Error
from fdn.settings import setting_fields
from fdn.settings.config_file import load
from fdn.settings.path_checks import path_checks
from fdn.transports.channel import Channel
from fdn.transports.endpoint import Endpoint
from fdn.values.units import format_size

__all__ = ("FDS_FAIL", "FDS_WARN", "SHM_WARN", "CheckResult", "Verdict", "examine_machine")

_LIBZMQ: Final = (4, 3, 4)
# Four channels in both directions take eight descriptors per peer, so a limit of 1024 allows only about 100 peers.
FDS_WARN: Final = 4096
FDS_FAIL: Final = 256
SHM_WARN: Final = 64 * 1024 * 1024


class Verdict(enum.StrEnum):
    """The outcome of one check. Only `fail` makes the command exit with status 9."""

    OK = "ok"
    WARN = "warn"
    FAIL = "fail"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one check. `detail` is the finding, and `hint` the remedy for a warning or a failure."""

    name: str
    verdict: Verdict
    detail: str
    hint: str = ""


def examine_machine(invocation: Invocation) -> list[CheckResult]:
    """Run every machine check, the most fundamental first."""
    return [
        CheckResult("python", Verdict.OK, f"{platform.python_version()} at {sys.executable}"),
        _libzmq(),
        _sqlite(),
        _packages(),
        _descriptors(),
        _clock(),
        _shared_memory(Path("/dev/shm")),
        _loopback("loopback", socket.AF_INET, "127.0.0.1"),
        _loopback("loopback ipv6", socket.AF_INET6, "::1"),
        _ports(_base_of(invocation.env)),
        *_configuration(invocation.env),
        _context(invocation),
    ]


def _sqlite() -> CheckResult:
    hint = "run fdn with a Python that has SQLite 3.31 or later, or as a stateless worker without a data_dir"
    try:
        import sqlite3

        from fdn.consensus.storage.database import VERSION_MIN
    except ImportError as error:
        return CheckResult("sqlite", Verdict.FAIL, f"sqlite3 cannot be imported: {error}", hint)
    if sqlite3.sqlite_version_info < VERSION_MIN:
        return CheckResult("sqlite", Verdict.WARN, f"SQLite {sqlite3.sqlite_version}, and fdn needs 3.31", hint)
    return CheckResult("sqlite", Verdict.OK, f"SQLite {sqlite3.sqlite_version}")


def _libzmq() -> CheckResult:
    hint = "install pyzmq's own wheel (pip install --force-reinstall pyzmq), which carries a complete libzmq"
    try:
        # Imported by name: a failed import is a finding, and only transports.zmq may depend on zmq.
        zmq = importlib.import_module("zmq")
    except ImportError as error:
        return CheckResult("libzmq", Verdict.FAIL, f"pyzmq cannot be imported: {error}", hint)
    version = zmq.zmq_version_info()
    missing = [feature for feature in ("curve", "ipc") if not zmq.has(feature)]
    detail = f"{zmq.zmq_version()}, pyzmq {zmq.pyzmq_version()}"
    if version < _LIBZMQ:
        return CheckResult("libzmq", Verdict.FAIL, f"{detail}; fdn needs {'.'.join(map(str, _LIBZMQ))}", hint)
    if missing:
        return CheckResult("libzmq", Verdict.FAIL, f"{detail}, built without {' and '.join(missing)}", hint)
    return CheckResult("libzmq", Verdict.OK, f"{detail}, with curve and ipc")


def _packages() -> CheckResult:
    """Check that no other distribution installs a package named `fdn`."""
    from importlib import metadata  # slow to import, and `fdn members` loads this module

    # "fdn-cluster" is fdn's own distribution
    others = sorted({*metadata.packages_distributions().get("fdn", [])} - {"fdn-cluster"})
    if others:
        hint = "pip uninstall that distribution, then reinstall fdn-cluster: both write to the same folder"
        return CheckResult("packages", Verdict.FAIL, f"fdn is also in {', '.join(others)}", hint)
    return CheckResult("packages", Verdict.OK, "no other distribution installs a package named fdn")


def _descriptors() -> CheckResult:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return CheckResult("file descriptors", Verdict.OK, "no limit")
    highest = "no limit" if hard == resource.RLIM_INFINITY else str(hard)
    verdict = Verdict.FAIL if soft < FDS_FAIL else Verdict.WARN if soft < FDS_WARN else Verdict.OK
    hint = f"ulimit -n {FDS_WARN} before starting a node, or LimitNOFILE= in its systemd unit"
    detail = f"at most {soft}" + (f", can be raised to {highest}" if soft != hard else "")
    return CheckResult("file descriptors", verdict, detail, "" if verdict is Verdict.OK else hint)


def _clock() -> CheckResult:
    resolution = time.get_clock_info("monotonic").resolution
    if resolution > 0.001:
        hint = "timers fire late on this machine; choose preset = lan or wan"
        return CheckResult("clock", Verdict.WARN, f"monotonic, in steps of {resolution * 1e3:g} ms", hint)
    if not hasattr(time, "CLOCK_BOOTTIME"):
        return CheckResult("clock", Verdict.OK, "monotonic; no boottime here, so time asleep is not seen")
    # the boottime clock runs on during a suspend, and the monotonic clock does not
    asleep = time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic()
    return CheckResult("clock", Verdict.OK, f"monotonic and boottime; {max(asleep, 0.0):.0f} s asleep since boot")


def _shared_memory(folder: Path) -> CheckResult:
    if not folder.is_dir():
        verdict = Verdict.WARN if sys.platform == "linux" else Verdict.OK
        hint = "mount a tmpfs there" if verdict is Verdict.WARN else ""
        return CheckResult("shared memory", verdict, f"there is no {folder}", hint)
    if not os.access(folder, os.W_OK):
        return CheckResult("shared memory", Verdict.WARN, f"{folder} is not writable", f"chmod 1777 {folder}")
    free = shutil.disk_usage(folder).free
    if free < SHM_WARN:
        hint = "free some, or give the container more: docker run --shm-size=1g"
        return CheckResult("shared memory", Verdict.WARN, f"{format_size(free)} free in {folder}", hint)
    return CheckResult("shared memory", Verdict.OK, f"{format_size(free)} free in {folder}")


def _loopback(name: str, family: socket.AddressFamily, host: str) -> CheckResult:
    try:
        with (
            socket.create_server((host, 0), family=family) as server,
            socket.create_connection(server.getsockname()[:2], timeout=1.0) as near,
        ):
            far, _ = server.accept()
            with far:
                far.settimeout(1.0)
                near.sendall(b"fdn")
                received = far.recv(3)
    except OSError as error:
        detail = f"{host} cannot be used: {error.strerror or error}"
        if family == socket.AF_INET6:
            return CheckResult(name, Verdict.WARN, detail, "only IPv4 addresses can be used; that is enough for most")
        return CheckResult(name, Verdict.FAIL, detail, "bring the loopback interface up: ip link set lo up")
    if received != b"fdn":
        return CheckResult(name, Verdict.FAIL, f"{host} connects, but carries no data", "look for a local firewall")
    return CheckResult(name, Verdict.OK, f"{host} connects and carries data")


def _base_of(env: Mapping[str, str]) -> Endpoint:
    """Return the address at which `fdn run` would listen."""
    with contextlib.suppress(Error):  # the configuration check reports the error
        loaded = load({}, env)
        if loaded.origins["bind"] != "default":
            return loaded.settings.bind_address.base
    return Endpoint.parse(DEFAULT_TARGET)


def _ports(base: Endpoint) -> CheckResult:
    """Check whether a node's ports are free. If all are taken, that is no fault, because a node may be running."""
    if not base.port:
        return CheckResult("ports", Verdict.OK, f"{base} needs no fixed port")
    ports = [base.for_channel(channel).port for channel in Channel]
    taken = [port for port in ports if not _is_free(port)]
    name = f"ports {ports[0]}-{ports[-1]}"
    if not taken:
        return CheckResult(name, Verdict.OK, "free on 127.0.0.1")
    if taken == ports:
        return CheckResult(name, Verdict.OK, "in use on 127.0.0.1, as by a node that runs")
    return CheckResult(
        name,
        Verdict.WARN,
        f"in use on 127.0.0.1: {', '.join(map(str, taken))}",
        f"bind to the next free group with bind = {base}+, or to any with port 0",
    )


def _is_free(port: int) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        # As libzmq does: a port whose last connections are still in TIME_WAIT counts as free.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
            probe.listen(1)
        except OSError:
            return False
    return True


def _configuration(env: Mapping[str, str]) -> Iterator[CheckResult]:
    try:
        loaded = load({}, env)
    except Error as error:
        yield CheckResult("configuration", Verdict.FAIL, error.message, error.hint or "correct the value that is named")
        return
    read = ", ".join(map(str, loaded.files)) or "no files"
    given = len(loaded.origins)
    known = len({*dict(setting_fields()), *loaded.origins})
    yield CheckResult("configuration", Verdict.OK, f"{read}; {given} of {known} settings given, the rest default")
    for check in path_checks(loaded.settings):
        # each check maps a setting to its fault, which is empty if there is none
        for key, fault in check().items():
            if fault:  # only a warning: the node may run as another user, or on another machine
                yield CheckResult(key, Verdict.WARN, fault, "mend that for the node's user, or change the setting")
    if loaded.ignored:
        hint = "correct the name, or unset it"
        yield CheckResult(
            "environment", Verdict.WARN, f"unknown settings are ignored: {', '.join(loaded.ignored)}", hint
        )


def _context(invocation: Invocation) -> CheckResult:
    """Check that a node of the context in use accepts a TCP connection."""
    try:
        path = invocation.context_file()
        if path is None:
            return _no_context(invocation.contexts.current())
        targets = invocation.targets()
    except Error as error:
        return CheckResult("context", Verdict.FAIL, error.message, error.hint or "correct the value that is named")
    failures: list[str] = []
    for target in targets:
        failure = _connect(target, min(invocation.timeout_s, 2.0))
        if not failure:
            return CheckResult("context", Verdict.OK, f"{path.stem}: {target} answers")
        failures.append(f"{target}: {failure}")
    hint = f"start that cluster, or remove {path}"
    return CheckResult("context", Verdict.FAIL, f"{path.stem}: {'; '.join(failures)}", hint)


def _no_context(current: str) -> CheckResult:
    if not current:
        return CheckResult("context", Verdict.OK, "none in use")
    hint = "fdn up starts a cluster and makes a new one"
    return CheckResult("context", Verdict.WARN, f'"{current}" was in use, and its cluster has ended', hint)


def _connect(endpoint: str, timeout_s: float) -> str:
    """Try a TCP connection, and return the reason for its failure, or an empty string on success."""
    address = Endpoint.parse(endpoint)
    if address.scheme != "tcp":
        return "only tcp can be tried from here"
    try:
        with socket.create_connection((address.host, address.port), timeout=timeout_s):
            return ""
    except OSError as error:
        return error.strerror or str(error)
