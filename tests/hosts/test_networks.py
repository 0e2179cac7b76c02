"""Nodes with keys on far, thin and half-closed links. Times are reported, not asserted."""

import contextlib
import json
import subprocess
import sys
import time
from pathlib import Path

import pytest

from fdn.hosting.processes.launcher import launch
from tests.hosts.cluster import make_keys
from tests.hosts.site_program import PATIENCE_S
from tools.testing.hosts import Network, missing

pytestmark = pytest.mark.slow
NAMES = ("n1", "n2", "n3")
# Otherwise large messages would bypass the network.
_OWN_SHARED_MEMORY = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs tmpfs /dev/shm && exec "$@"', "sh")


class Sites:
    """Runs `site_program.py` on the hosts of a network."""

    def __init__(self, folder, resources):
        self.network = resources.enter_context(contextlib.closing(Network(NAMES)))
        self._folder = folder
        self._resources = resources
        self._processes = {}
        make_keys(folder, NAMES)

    def address(self, name):
        return f"tcp://{self.network.addresses[name]}:7400"

    def node(self, name, *seeds, **settings):
        self.client(name, *seeds, bind=self.address(name), data_dir=name, join_timeout_s=PATIENCE_S, **settings)

    def client(self, name, *seeds, **settings):
        settings |= {"key_file": f"keys/{name}.key", "join": [*map(self.address, seeds)]}
        program = Path(__file__).with_name("site_program.py")
        command = self.network.on(name, *_OWN_SHARED_MEMORY, sys.executable, program, json.dumps(settings))
        with open(self._folder / f"{name}.log", "a") as log:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
            self._processes[name] = launch(command, cwd=self._folder, text=True, start_new_session=True, **pipes)
        self._resources.callback(self._processes[name].close)

    def do(self, name, *step):
        process = self._processes[name]
        print(json.dumps(step), file=process.stdin, flush=True)
        line = process.stdout.readline()
        assert line, self.log(name)[-4000:]
        return json.loads(line)

    def log(self, name):
        return (self._folder / f"{name}.log").read_text()

    def doctor(self, name, seed):
        words = ["doctor", "--join", self.address(seed)]
        command = self.network.on(name, "env", f"FDN_KEY_FILE=keys/{name}.key", sys.executable, "-m", "fdn.cli", *words)
        return subprocess.run(
            command, cwd=self._folder, capture_output=True, text=True, timeout=PATIENCE_S, check=False
        ).stdout


def until(is_true):
    ends_at = time.monotonic() + PATIENCE_S
    while not is_true():
        assert time.monotonic() < ends_at
        time.sleep(0.1)


@pytest.fixture
def sites(tmp_path):
    if reason := missing("vde_switch", "wirefilter"):
        pytest.skip(reason)
    with contextlib.ExitStack() as resources:
        yield Sites(tmp_path, resources)


@pytest.fixture
def report(request):
    return lambda text: request.node.user_properties.append(("network", text))


def start_pair(sites):
    sites.node("n1", preset="wan")
    sites.do("n1", "serve")
    sites.node("n2", "n1", preset="wan")
    sites.do("n2", "find")


@pytest.mark.long
@pytest.mark.parametrize("preset", ["wan", pytest.param("lan", marks=pytest.mark.long)])
def test_two_far_regions_take_writes_after_the_loss_of_the_third(sites, report, preset):
    for one, other, round_trip_ms in (("n1", "n2", 80), ("n1", "n3", 200), ("n2", "n3", 300)):
        sites.network.wire(one, other, round_trip_ms, jitter_ms=round_trip_ms / 10)
    for name in NAMES:
        sites.node(name, *NAMES, expect=3, preset=preset)
    for name in NAMES:
        sites.do(name, "write")
    until(lambda: sites.do("n2", "voters") == 3)
    until(lambda: sites.do("n1", "lead"))
    sites.do("n2", "write")
    began = time.monotonic()
    sites.network.cut(["n1"], ["n2", "n3"])
    sites.do("n2", "write")
    report(f"{preset}, 300 ms: a write passed {time.monotonic() - began:.1f} s after the loss of the leader")
    for name in ("n3", "n2", "n3"):
        sites.do(name, "write")


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(
    ("step", "size"),
    [
        ("upload", 6_000_000),
        ("upload_burst", 6_000_000),
        pytest.param("download_burst", 6_000_000, marks=pytest.mark.long),
        pytest.param("upload", 20_000_000, marks=pytest.mark.long),
    ],
)
def test_small_calls_pass_a_large_one_on_a_thin_link(sites, report, step, size):
    sites.network.wire("n1", "n2", 40, jitter_ms=2, bytes_per_s=1_250_000)
    start_pair(sites)
    sites.do("n2", "call")
    upload_s, calls_s = sites.do("n2", "call_beside", step, size)
    report(f"10 Mbit/s: {size:,} bytes took {upload_s:.1f} s, and {len(calls_s)} calls at most {max(calls_s):.2f} s")
    assert len(calls_s) >= size // 1_000_000


_FURTHER_STEPS = ("upload_burst", "download_burst", "upload_casts", "upload_stream")


@pytest.mark.long
@pytest.mark.parametrize(
    "step", ["upload", "download", *(pytest.param(it, marks=pytest.mark.long) for it in _FURTHER_STEPS)]
)
def test_small_calls_of_a_client_pass_its_large_one_on_a_thin_link(sites, report, step):
    sites.network.wire("n1", "n2", 40, jitter_ms=2, bytes_per_s=1_250_000)
    sites.node("n1")
    sites.do("n1", "serve")
    sites.client("n2", "n1", timeout=PATIENCE_S)
    sites.do("n2", "call")
    large_s, calls_s = sites.do("n2", "call_beside", step, 10_000_000)
    report(f"10 Mbit/s: a client's {step} took {large_s:.1f} s, and {len(calls_s)} calls at most {max(calls_s):.2f} s")
    assert len(calls_s) >= 8


def test_large_calls_of_a_client_on_another_host_arrive_whole(sites):
    sites.node("n1")
    sites.do("n1", "serve")
    sites.client("n2", "n1", timeout=PATIENCE_S)
    assert sites.do("n2", "echo_noise", [3_000_000, 10, 20_000_000, 1_100_000, 500_000, 70_000] * 4)


def test_a_stopping_node_delivers_its_large_reply_on_a_thin_link(sites):
    sites.network.wire("n1", "n2", 40, bytes_per_s=1_250_000)
    sites.node("n1")
    sites.do("n1", "serve_and_stop")
    sites.client("n2", "n1", timeout=PATIENCE_S)
    assert sites.do("n2", "call_last", 3_000_000) == 3_000_000


@pytest.mark.long
def test_a_long_fast_link_carries_large_calls(sites, report):
    sites.network.wire("n1", "n2", 85)
    start_pair(sites)
    sites.do("n2", "call")
    for _ in range(3):
        plain_s = sites.do("n2", "upload_plainly", sites.network.addresses["n1"], 20_000_000)
        report(f"85 ms: 20 MB took {sites.do('n2', 'upload', 20_000_000):.2f} s, and {plain_s:.2f} s over plain TCP")


@pytest.mark.long
def test_a_far_member_makes_its_first_call(sites, report):
    sites.network.wire("n1", "n2", 450)
    start_pair(sites)
    report(f"450 ms: a member's first call took {sites.do('n2', 'call') / 0.45:.1f} round trips")


@pytest.mark.long
@pytest.mark.parametrize("node", ["n1", "n3"])
def test_a_far_client_makes_its_first_call_whichever_key_the_node_has(sites, report, node):
    sites.network.wire(node, "n2", 450)
    sites.node(node)
    sites.do(node, "serve")
    sites.client("n2", node, timeout=PATIENCE_S)
    report(f"450 ms: a client's first call took {sites.do('n2', 'call') / 0.45:.1f} round trips")


@pytest.mark.long
def test_nodes_behind_nat_or_closed_ports_name_their_addresses(sites):
    sites.network.drop_matching("n2", "tcp flags & (syn | ack) == syn")
    sites.network.drop_matching("n3", "tcp dport 7403")
    sites.node("n1")
    sites.do("n1", "serve")
    sites.node("n2", "n1")
    sites.node("n3", "n1")
    until(lambda: f"no member has dialled this node, which advertises {sites.address('n2')}" in sites.log("n2"))
    until(lambda: f"n1 cannot dial tcp://{sites.network.addresses['n3']}:7403, which" in sites.log("n3"))
    until(lambda: "port_unreachable:n3" in sites.do("n1", "problems"))
    assert "advertise" not in sites.log("n1")
    sites.network.heal()
    until(lambda: "port_unreachable:n3" not in sites.do("n1", "problems"))


@pytest.mark.long
def test_doctor_names_a_path_that_drops_large_packets(sites):
    sites.node("n1")
    sites.do("n1", "serve")
    assert "MTU" not in sites.doctor("n2", "n1")
    assert "refused a connection" not in sites.log("n1")
    sites.network.drop_matching("n1", "meta length > 1400")
    assert f"small packets from this machine reach {sites.address('n1')}" in sites.doctor("n2", "n1")
