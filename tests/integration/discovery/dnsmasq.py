"""A real name server, dnsmasq, whose records a test may change."""

import getpass
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Self

import pytest

from fdn.hosting.processes.launcher import LaunchedProcess, launch
from fdn.hosting.processes.ports import free_port
from tools.testing import components

__all__ = ("NameServer",)

ROOT = Path(__file__).parents[3]
_ATTEMPTS = 10


class NameServer:
    """Answers for `fdn.test` and nothing else, on loopback. A context manager.

    Args:
        folder: For its files.
        services: Its SRV records, as "NAME,HOST,PORT"; they stay as they are.
        listen: Its address.
        options: Further arguments of dnsmasq.
    """

    def __init__(
        self, folder: Path, services: Sequence[str] = (), listen: str = "127.0.0.1", options: Sequence[str] = ()
    ) -> None:
        missing = components.missing_program("dnsmasq", ROOT)
        if missing:
            pytest.skip(missing)
        self._hosts = folder / "hosts"
        self._hosts.write_text("")
        self.port = 0
        self._address = listen
        self._command = [
            components.program("dnsmasq", ROOT),
            "--keep-in-foreground",
            "--conf-file=/dev/null",
            "--no-resolv",
            "--no-hosts",
            "--bind-interfaces",
            f"--listen-address={listen}",
            "--pid-file",
            f"--user={getpass.getuser()}",
            "--log-facility=-",
            f"--addn-hosts={self._hosts}",
            "--local=/test/",
            *(f"--srv-host={service}" for service in services),
            *options,
        ]
        self._process: LaunchedProcess | None = None

    @property
    def resolver(self) -> str:
        """As sources name it."""
        return f"{self._address}:{self.port}"

    def __enter__(self) -> Self:
        said = ""
        for _ in range(_ATTEMPTS):  # somebody else may take the port in between
            self.port = free_port()
            self._process = launch([*self._command, f"--port={self.port}"], stderr=subprocess.PIPE, text=True)
            assert self._process.stderr is not None
            said = self._process.stderr.readline()
            if "started" in said:  # it has bound the port by then
                return self
            said += self._process.stderr.read()
            self.stop()
        raise AssertionError(f"dnsmasq does not start: {said}")

    def __exit__(self, *exception: object) -> None:
        self.stop()

    def stop(self) -> None:
        """End it, if it runs."""
        if self._process is not None:
            self._process.close()
            self._process = None

    def hold(self, **hosts: Sequence[str]) -> None:
        """Answer with these addresses from now on: `hold(fdn=["127.0.1.1"])` is all of fdn.test."""
        lines = [f"{address} {host}.test\n" for host, addresses in hosts.items() for address in addresses]
        self._hosts.write_text("".join(lines))
        if self._process is not None:
            self._process.send_signal(signal.SIGHUP)
