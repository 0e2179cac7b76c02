"""Two hosts for `soak flows`: network namespaces with one link, which a seed can cut silently."""

import contextlib
import os
import subprocess
from typing import Final, NamedTuple

from fdn.hosting.processes.launcher import launch

__all__ = ("THIS_HOST", "Host", "TwoHosts")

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


class TwoHosts:
    """The hosts `near` and `far`, which last as long as `stack`.

    Raises:
        OSError: This user cannot make a network namespace.
    """

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.near = _new_host("10.77.0.1", ("unshare", *["--map-root-user"] * (not _IS_ROOT)), stack)
        self.far = _new_host("10.77.0.2", (*self.near.prefix, "unshare"), stack)
        self.near.run(f"ip link add wire type veth peer name wire netns {self.far.pid}")
        for host in (self.near, self.far):
            host.run(f"ip link set lo up; ip address add {host.address}/24 dev wire; ip link set wire up")

    def cut(self) -> None:
        """Let all packets between the hosts vanish, as a rebooting switch does."""
        for host, other in ((self.near, self.far), (self.far, self.near)):
            host.run(f"ip neighbour replace {other.address} lladdr {_UNUSED_MAC} dev wire")

    def heal(self) -> None:
        """End the cut."""
        for host, other in ((self.near, self.far), (self.far, self.near)):
            host.run(f"ip neighbour delete {other.address} dev wire")


def _new_host(address: str, unshare: tuple[str, ...], stack: contextlib.ExitStack) -> Host:
    command = [*unshare, "--net", "sh", "-c", "echo ready; exec cat"]
    holder = stack.enter_context(launch(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    assert holder.stdout is not None
    if holder.stdout.readline() != b"ready\n":
        raise OSError("a cut needs `unshare`, `ip`, and the right to make a network namespace")
    as_user = () if _IS_ROOT else ("--user", "--preserve-credentials")
    return Host(address, ("nsenter", f"--target={holder.pid}", "--net", *as_user), holder.pid)
