"""Hosts for `soak flows`: network namespaces whose links a seed can cut silently."""

import contextlib
import os
import subprocess
from collections.abc import Sequence
from typing import Final, NamedTuple

from fdn.hosting.processes.launcher import launch

__all__ = ("THIS_HOST", "Host", "Hosts")

_IS_ROOT: Final = os.geteuid() == 0
_UNUSED_MAC: Final = "02:00:00:00:00:01"


class Host(NamedTuple):
    """A host's address, and the words that run a command there."""

    address: str
    prefix: tuple[str, ...] = ()
    pid: int = 0

    def run(self, script: str) -> None:
        """Run a line of the shell on the host."""
        subprocess.run([*self.prefix, "sh", "-ec", script], check=True, timeout=30)


THIS_HOST: Final = Host("127.0.0.1")


class Hosts:
    """The host `near`, and a host for each of `far_names` that has a link only to `near`. They last as long as `stack`.

    Raises:
        OSError: This user cannot make a network namespace.
    """

    def __init__(self, far_names: Sequence[str], stack: contextlib.ExitStack) -> None:
        self.near = _new_host("10.77.0.1", ("unshare", *["--map-root-user"] * (not _IS_ROOT)), stack)
        self.far: dict[str, Host] = {}
        self._ends: list[tuple[Host, str, str]] = []  # each link's ends: the host, its device, and the peer's address
        for number, name in enumerate(far_names, 2):
            far = self.far[name] = _new_host(f"10.77.0.{number}", (*self.near.prefix, "unshare"), stack)
            self.near.run(f"ip link add wire{number} type veth peer name wire netns {far.pid}")
            self._ends += (self.near, f"wire{number}", far.address), (far, "wire", self.near.address)
        for host, device, peer in self._ends:
            host.run(f"ip address add {host.address} peer {peer} dev {device}")
            host.run(f"ip link set lo up; ip link set {device} up")

    def cut(self) -> None:
        """Let all packets between the hosts vanish, as a rebooting switch does."""
        for host, device, peer in self._ends:
            host.run(f"ip neighbour replace {peer} lladdr {_UNUSED_MAC} dev {device}")

    def heal(self) -> None:
        """End the cut."""
        for host, device, peer in self._ends:
            host.run(f"ip neighbour delete {peer} dev {device}")


def _new_host(address: str, unshare: tuple[str, ...], stack: contextlib.ExitStack) -> Host:
    command = [*unshare, "--net", "sh", "-c", "echo ready; exec cat"]
    holder = stack.enter_context(launch(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    assert holder.stdout is not None
    if holder.stdout.readline() != b"ready\n":
        raise OSError("a cut needs `unshare`, `ip`, and the right to make a network namespace")
    as_user = () if _IS_ROOT else ("--user", "--preserve-credentials")
    return Host(address, ("nsenter", f"--target={holder.pid}", "--net", *as_user), holder.pid)
