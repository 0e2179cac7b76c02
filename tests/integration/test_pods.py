"""What `fdn deploy k8s` prints makes a cluster: three pods, as the manifest says, each in a network namespace.

There is no Kubernetes here, so this test does what it would: it runs the commands with the variables that are written
there, answers for the name of the service, and replaces pods by ones with other addresses.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from fdn.deployment import kubernetes
from fdn.hosting.processes.launcher import launch
from tests.integration.discovery.dnsmasq import NameServer
from tests.integration.interfaces import own_interfaces

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]
PODS = 3


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


@pytest.fixture(scope="module", autouse=True)
def interfaces():
    with own_interfaces():
        yield


@pytest.fixture
def network() -> Iterator[tuple[str, str]]:
    """A bridge with a namespace for each pod: how their names begin, and how their addresses do."""
    if os.geteuid() != 0 or shutil.which("ip") is None:
        pytest.skip("network namespaces take root and `ip` (Debian: iproute2)")
    own = os.getpid() % 10_000
    name, net = f"fdn{own}-", f"10.{200 + own % 50}.{own // 50}"
    try:
        ip("link", "add", f"{name}b", "type", "bridge")
    except subprocess.CalledProcessError as error:
        pytest.skip(f"no network can be made here: {error.stderr.decode().strip()}")
    try:
        ip("address", "add", f"{net}.1/24", "dev", f"{name}b")
        ip("link", "set", f"{name}b", "up")
        for pod in range(PODS):
            space = f"{name}{pod}"
            ip("netns", "add", space)
            ip("link", "add", space, "type", "veth", "peer", "name", "eth0", "netns", space)
            ip("link", "set", space, "master", f"{name}b", "up")
            ip("-n", space, "link", "set", "lo", "up")
            ip("-n", space, "link", "set", "eth0", "up")
        yield name, net
    finally:
        for pod in range(PODS):
            for command in (("link", "del", f"{name}{pod}"), ("netns", "del", f"{name}{pod}")):
                with contextlib.suppress(subprocess.CalledProcessError):
                    ip(*command)
        ip("link", "del", f"{name}b")


class Pods:
    """The StatefulSet, played by this test."""

    def __init__(self, folder: Path, network: tuple[str, str], resolver: str) -> None:
        self._folder, (self._name, self._net), self._resolver = folder, network, resolver
        *_, it = yaml.safe_load_all(kubernetes("", "shop", "shop:1", PODS))
        self._spec: dict[str, Any] = it["spec"]["template"]["spec"]
        self._running: dict[int, subprocess.Popen[bytes]] = {}
        self._addresses: dict[int, str] = {}

    def start(self, pod: int, host: int) -> str:
        """Start a pod, or replace it by one with another address; returns that."""
        self.kill(pod)
        address, space = f"{self._net}.{host}", f"{self._name}{pod}"
        ip("-n", space, "address", "flush", "dev", "eth0")
        ip("-n", space, "address", "add", f"{address}/24", "dev", "eth0")
        folder = self._folder / f"shop-{pod}"
        (folder / "data").mkdir(parents=True, exist_ok=True)
        (folder / "own").mkdir(exist_ok=True)
        here = {
            "/keys/": f"{self._folder}/keys/",
            "/etc/fdn": str(folder / "own"),
            "/var/lib/fdn": str(folder / "data"),
            "$(POD)": f"shop-{pod}",
            "$(POD_IP)": address,
            "dns://shop:7400": f"dns://shop.test:7400?resolver={self._resolver}",
        }

        def meant(text: str) -> str:
            for written, means in here.items():
                text = text.replace(written, means)
            return text

        (keys,) = self._spec["initContainers"]
        subprocess.run([*map(meant, keys["command"])], env=os.environ | {"POD": f"shop-{pod}"}, check=True)
        (node,) = self._spec["containers"]
        given = {one["name"]: meant(one["value"]) for one in node["env"] if "value" in one}
        program, *arguments = node["command"]
        assert program == "fdn"
        command = ["ip", "netns", "exec", space, sys.executable, "-m", "fdn.cli", *arguments]
        self._running[pod] = launch(command, env=os.environ | given, log=folder / "log")
        self._addresses[pod] = address
        return address

    def wait_ready(self, pod: int) -> None:
        """As its probe says."""
        (node,) = self._spec["containers"]
        path = node["readinessProbe"]["httpGet"]["path"]
        (port,) = (port["containerPort"] for port in node["ports"] if port["name"] == "http")
        while True:
            probe = f"http://{self._addresses[pod]}:{port}{path}"
            try:
                with urllib.request.urlopen(probe, timeout=5) as answer:
                    assert answer.status == 200
                    return
            except urllib.error.HTTPError as refusal:
                refusal.close()
            except OSError:
                pass
            log = (self._folder / f"shop-{pod}" / "log").read_text()
            assert self._running[pod].poll() is None, log
            time.sleep(0.05)

    def kill(self, pod: int) -> None:
        """As when its machine dies."""
        process = self._running.pop(pod, None)
        if process is not None:
            process.kill()
            process.wait()

    def fdn(self, pod: int, *arguments: str) -> str:
        """What a command prints that asks this pod."""
        key = self._folder / f"shop-{pod}" / "own" / f"shop-{pod}.key"
        env = os.environ | {"FDN_CLUSTER": "shop", "FDN_KEY_FILE": str(key), "FDN_JOIN": f"{self._addresses[pod]}:7400"}
        command = [sys.executable, "-m", "fdn.cli", *arguments]
        return subprocess.run(command, env=env, check=True, capture_output=True, text=True).stdout


@pytest.mark.long
def test_pods_make_a_cluster_and_find_each_other_at_new_addresses(tmp_path: Path, network: tuple[str, str]) -> None:
    for arguments in (("init",), *(("issue", f"shop-{pod}") for pod in range(PODS))):
        command = [sys.executable, "-m", "fdn.cli", "keys", *arguments]
        subprocess.run(command, cwd=tmp_path, check=True, capture_output=True)
    with NameServer(tmp_path, listen=f"{network[1]}.1") as server:
        pods = Pods(tmp_path, network, server.resolver)
        try:
            server.hold(shop=[pods.start(pod, 10 + pod) for pod in range(PODS)])
            for pod in range(PODS):
                pods.wait_ready(pod)
            pods.fdn(0, "kv", "put", "color", "red")
            server.hold(shop=[pods.start(pod, 20 + pod) for pod in range(PODS)])  # all at once, all elsewhere
            for pod in range(PODS):
                pods.wait_ready(pod)
            assert pods.fdn(2, "kv", "get", "color").strip() == "red"
            assert pods.fdn(1, "members", "--json").count('"alive"') == PODS
        finally:
            for pod in range(PODS):
                pods.kill(pod)
