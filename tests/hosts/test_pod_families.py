"""The addresses in the Kubernetes manifest serve pods of either IP family."""

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from fdn.deployment import kubernetes
from tools.testing.hosts import Network, missing

POD = """
import asyncio, errno, socket, sys, fdn
async def pod(address, host):
    async with fdn.Node(bind=sys.argv[1], http=sys.argv[2], advertise=address, insecure=True):
        async with fdn.Node(bind=f"{host}:7500", join=[f"{host}:7400"], insecure=True) as other:
            assert len(other.members()) == 2
        reader, writer = await asyncio.open_connection(address, 7480)
        writer.write(b"GET /livez HTTP/1.0\\r\\n\\r\\n")
        assert b"200" in await reader.readline()
        return socket.socket().connect_ex(("127.0.0.1", 7400)), Real(socket.AF_INET6).connect_ex(("::1", 7400))
Real = socket.socket
class WithoutIpv6(Real):
    def __init__(self, family=-1, *rest, **named):
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "no IPv6 in this kernel")
        super().__init__(family, *rest, **named)
assert asyncio.run(pod("::1", "[::1]")) == (0, 0)
socket.socket = WithoutIpv6
assert asyncio.run(pod("10.77.0.1", "10.77.0.1")) == (0, errno.ECONNREFUSED)
"""


def test_a_pod_serves_ipv6_and_starts_on_a_kernel_without_it():
    if reason := missing():
        pytest.skip(reason)
    addresses = Path("/proc/net/if_inet6")
    if not (addresses.exists() and addresses.read_text()):
        pytest.skip("this machine has no IPv6")
    *_, it = yaml.safe_load_all(kubernetes("", "shop", "shop:1", 1))
    env = {one["name"]: one.get("value") for one in it["spec"]["template"]["spec"]["containers"][0]["env"]}
    with contextlib.closing(Network(["n1"])) as network:
        command = network.on("n1", sys.executable, "-c", POD, env["FDN_BIND"], env["FDN_HTTP"])
        subprocess.run(command, check=True, timeout=60)
