"""Hosts as network namespaces on one bridge, and the faults between them.

The namespaces have no names and no link to the machine's network. Each lives as long as a process that reads a pipe
from this process, so even a killed test run leaves nothing behind.
"""

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.hosting.processes.launcher import launch
from tools.testing import components

__all__ = ("ROOT", "Network", "missing")

ROOT: Final = Path(__file__).parents[2]
_SWITCH: Final = "switch"


def missing(*programs: str) -> str:
    """Why this machine cannot make hosts, or lacks one of the further `programs`; otherwise empty."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "network namespaces need root on Linux"
    for name in ("ip", "nft", *programs):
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
            self._resources = holders.pop_all()
        self.close = self._resources.close

    def on(self, host: str, *command: object) -> list[str]:
        """The command line that runs `command` on a host."""
        return ["nsenter", f"--net=/proc/{self._pids[host]}/ns/net", *map(str, command)]

    def drop(self, senders: Sequence[str], receivers: Sequence[str], percent: int = 100) -> None:
        """Drop packets in one direction. The receiver drops them, so the sender's kernel gets no error."""
        sources = ", ".join(self.addresses[sender] for sender in senders)
        share = f"numgen random mod 100 < {percent}" if percent < 100 else ""
        for receiver in receivers:
            self._nft(receiver, f"add rule ip faults in iifname != lo ip saddr {{ {sources} }} {share} drop")

    def cut(self, one_side: Sequence[str], other_side: Sequence[str]) -> None:
        """Drop all packets between two groups of hosts."""
        self.drop(one_side, other_side)
        self.drop(other_side, one_side)

    def drop_matching(self, host: str, match: str) -> None:
        """Drop the packets from other hosts that an nftables expression matches, such as `tcp dport 7402`."""
        self._nft(host, f"add rule ip faults in iifname != lo {match} drop")

    def wire(self, one: str, other: str, round_trip_ms: float, jitter_ms: float = 0, bytes_per_s: int = 0) -> None:
        """Give two hosts a link of their own, with delay, and with a queue of 0.2 s if its rate is limited."""
        hub = Path(self._resources.enter_context(tempfile.TemporaryDirectory(prefix="fdn-wire-"))) / "hub"
        taps = {one: f"{one}-{other}", other: f"{other}-{one}"}
        macs = {one: "02:00:00:00:00:01", other: "02:00:00:00:00:02"}
        for tap in taps.values():
            self._ip(_SWITCH, f"tuntap add {tap} mode tap", f"link set {tap} addrgenmode none", f"link set {tap} up")
        self._start("vde_switch", "--hub", "--tap", taps[one], "--sock", hub)
        _wait((hub / "ctl").exists)
        limits = ("-b", bytes_per_s, "-c", bytes_per_s // 5) if bytes_per_s else ()
        self._start(
            "wirefilter", "-v", f"{hub}:tap://{taps[other]}", "-d", f"{round_trip_ms / 2}+{jitter_ms / 2}", *limits
        )
        _wait(lambda: all("LOWER_UP" in self._ip(_SWITCH, f"link show {tap}") for tap in taps.values()))
        for host, peer in ((one, other), (other, one)):
            tap, address = taps[host], self.addresses[peer]
            self._ip(_SWITCH, f"link set {tap} netns {self._pids[host]}")
            self._ip(
                host,
                f"link set {tap} addrgenmode none",
                f"link set {tap} address {macs[host]} txqueuelen 10000 up",
                f"neighbour add {address} lladdr {macs[peer]} dev {tap}",
                f"route add {address} dev {tap} src {self.addresses[host]}",
            )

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

    def _start(self, program: str, *arguments: object) -> None:
        """Run a program on the switch until its standard input closes."""
        command = self.on(_SWITCH, components.program(program, ROOT), *arguments)
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        process = self._resources.enter_context(launch(command, **pipes))
        with contextlib.suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, process.pid, -10)  # a real link waits for no processor

    def _ip(self, host: str, *lines: str) -> str:
        return self._run(host, "ip", "-batch", lines)

    def _nft(self, host: str, *lines: str) -> None:
        self._run(host, "nft", "--file", lines)

    def _run(self, host: str, program: str, option: str, lines: Sequence[str]) -> str:
        command = self.on(host, components.program(program, ROOT), option, "-")
        script = "\n".join(lines) + "\n"
        done = subprocess.run(command, input=script, capture_output=True, text=True, timeout=60, check=False)
        if done.returncode:
            raise OSError(f"{program} on {host}: {done.stderr.strip()}")
        return done.stdout


def _wait(is_done: Callable[[], bool]) -> None:
    ends_at = time.monotonic() + 60
    while not is_done():
        if time.monotonic() > ends_at:
            raise OSError("a wire did not come up")
        time.sleep(0.02)
