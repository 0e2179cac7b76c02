"""Hosts as network namespaces on one bridge, and the faults between them.

The namespaces have no names and no link to the machine's network. Each lives as long as a process that reads a pipe
from this process, so even a killed test run leaves nothing behind.
"""

import contextlib
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from fdn.hosting.processes.launcher import launch
from tools.testing import components

__all__ = ("ROOT", "Network", "missing")

ROOT: Final = Path(__file__).parents[2]
_SWITCH: Final = "switch"


def missing() -> str:
    """Why this machine cannot make hosts; empty if it can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "network namespaces need root on Linux"
    for name in ("ip", "nft"):
        if reason := components.missing_program(name, ROOT):
            return reason
    try:
        Network(["n1"]).close()
    except OSError as error:
        return f"this machine allows no network namespaces with a bridge and nftables: {error}"
    return ""


class Network:
    """One namespace per host name. `addresses` maps each name to the address of its interface."""

    def __init__(self, names: Sequence[str]) -> None:
        self.addresses = {name: f"10.77.0.{number}" for number, name in enumerate(names, 1)}
        self._pids: dict[str, int] = {}
        with contextlib.ExitStack() as holders:
            for name in (_SWITCH, *names):
                command = ["unshare", "--net", "sh", "-c", "echo made; exec cat"]
                pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
                holder = holders.enter_context(launch(command, text=True, **pipes))
                assert holder.stdout is not None
                if (said := holder.stdout.readline().strip()) != "made":
                    raise OSError(said)
                self._pids[name] = holder.pid
            self._ip(_SWITCH, "link add br0 type bridge forward_delay 0", "link set br0 up")
            for name, address in self.addresses.items():
                cable = f"link add {name} type veth peer name eth0 netns {self._pids[name]}"
                self._ip(_SWITCH, cable, f"link set {name} master br0 up")
                self._ip(name, "link set lo up", f"address add {address}/24 dev eth0", "link set eth0 up")
                self._nft(name, "add table ip faults", "add chain ip faults in { type filter hook input priority 0; }")
            self.close = holders.pop_all().close

    def on(self, host: str, *command: object) -> list[str]:
        """The command line that runs `command` on a host."""
        return ["nsenter", f"--net=/proc/{self._pids[host]}/ns/net", *map(str, command)]

    def drop(self, senders: Sequence[str], receivers: Sequence[str], percent: int = 100) -> None:
        """Drop packets in one direction. The receiver drops them, so the sender's kernel gets no error."""
        sources = ", ".join(self.addresses[sender] for sender in senders)
        share = f"numgen random mod 100 < {percent}" if percent < 100 else ""
        for receiver in receivers:
            self._nft(receiver, f"add rule ip faults in iifname eth0 ip saddr {{ {sources} }} {share} drop")

    def cut(self, one_side: Sequence[str], other_side: Sequence[str]) -> None:
        """Drop all packets between two groups of hosts."""
        self.drop(one_side, other_side)
        self.drop(other_side, one_side)

    def take_down(self, host: str) -> None:
        """Turn a host's interface off."""
        self._ip(host, "link set eth0 down")

    def readdress(self, host: str, address: str) -> None:
        """Replace a host's address."""
        self._ip(host, "address flush dev eth0", f"address add {address}/24 dev eth0")
        self.addresses[host] = address

    def heal(self) -> None:
        """Turn all interfaces on, and drop no packet."""
        for host in self.addresses:
            self._ip(host, "link set eth0 up")
            self._nft(host, "flush chain ip faults in")

    def _ip(self, host: str, *lines: str) -> None:
        self._run(host, "ip", "-batch", lines)

    def _nft(self, host: str, *lines: str) -> None:
        self._run(host, "nft", "--file", lines)

    def _run(self, host: str, program: str, option: str, lines: Sequence[str]) -> None:
        command = self.on(host, components.program(program, ROOT), option, "-")
        script = "\n".join(lines) + "\n"
        done = subprocess.run(command, input=script, capture_output=True, text=True, timeout=60, check=False)
        if done.returncode:
            raise OSError(f"{program} on {host}: {done.stderr.strip()}")
