"""Real nodes of other versions are refused with a remedy, and a refused node's data stays unchanged."""

import contextlib
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

import fdn
from fdn import sync
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from fdn.services.doctor.commands.security_checks import _data_folder
from fdn.settings import DiscoverySettings
from fdn.testing import eventually

pytestmark = pytest.mark.slow

LATER = "99.0.0"  # this source under a later number
NODE = """
import json, signal, sys, fdn
version, settings = sys.argv[1], json.loads(sys.argv[2])
assert version in (fdn.__version__, "99.0.0")
fdn.__version__ = version
import fdn.sync
try:
    with fdn.sync.Node(join_timeout_s=60, **settings) as node:
        node.kv.put(node.name, "kept", timeout=60)
        print(node.endpoint, flush=True)
        signal.pause()
except Exception as error:
    print(type(error).__name__, error, flush=True)
"""
REMEDY = "runs an fdn older than 0.6.0, .* upgrade every node to 0.6.0 first, or stop all nodes"


@pytest.fixture
def run(checkout, tmp_path):
    """Return a function that starts a node, and returns its process, and its endpoint or error."""
    with contextlib.ExitStack() as processes:

        def start(version, name, **settings):
            folder = Path(__file__).parents[2] if version == LATER else checkout(version)
            settings = {"name": name, "data_dir": str(tmp_path / name)} | settings
            command = [sys.executable, "-c", NODE, version, json.dumps(settings)]
            process = processes.enter_context(launch(command, cwd=folder, stdout=subprocess.PIPE, text=True))
            return process, process.stdout.readline().strip()

        yield start


def version_problem(node):
    return next(it.raft_status.problems.get("version") for it in node.members() if it.me)


def files_of(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def assert_refused(folder, reason, **settings):
    before = files_of(folder)
    with pytest.raises(fdn.VersionMismatch, match=reason):
        sync.Node(data_dir=str(folder), join_timeout_s=60, **settings).start()
    assert files_of(folder) == before


@pytest.mark.parametrize(
    ("version", "reason"), [("0.5.0", "upgrade every node to 0.6.0 first"), ("0.6.0", "has confirmed the upgrade to")]
)
def test_an_older_node_cannot_join(run, version, reason):
    with sync.Node(data_dir=":temp:") as node:
        node.kv.put("key", "value")
        _, error = run(version, "old", join=[node.endpoint])
        assert error.startswith("VersionMismatch")
        assert reason in error
        assert len(node.members()) == 1


@pytest.mark.parametrize(
    ("version", "reason"), [("0.5.0", REMEDY), (LATER, f"has confirmed the upgrade to {LATER}; install fdn")]
)
def test_a_node_refuses_a_seed_of_the_wrong_version_before_it_writes(run, tmp_path, version, reason):
    run("0.6.0", "n2")[0].close()
    assert_refused(tmp_path / "n2", reason, join=[run(version, "n1")[1]])


def test_a_node_finds_an_older_member_behind_a_seed_of_the_last_release(run, tmp_path):
    _, first = run("0.5.0", "n1")
    _, second = run("0.6.0", "n2", join=[first])
    run("0.5.0", "n3", join=[first])[0].close()
    assert_refused(tmp_path / "n3", f"'n1' {REMEDY}", join=[second])
    (addresses := tmp_path / "addresses").write_text(second)
    assert_refused(tmp_path / "n3", f"'n1' {REMEDY}", discovery=DiscoverySettings(sources=(f"file://{addresses}",)))
    with pytest.raises(fdn.VersionMismatch, match=f"'n1' {REMEDY}"):
        sync.Node(join=[second], join_timeout_s=60).start()
    with sync.Client(second, timeout=60) as client:
        standings = [it["standing"] or {} for it in client.call("fdn.node.members", channel="coordination")]
    assert max(it.get("confirmed", "") for it in standings) == "0.5.0"


def test_a_seed_waits_for_older_members_and_starts_when_all_have_stopped(run, tmp_path):
    seed, endpoint = run("0.5.0", "n1", bind=f"tcp://127.0.0.1:{free_port(4)}")
    member, _ = run("0.5.0", "n2", join=[endpoint], stateless=True, data_dir="")
    seed.close()
    assert_refused(tmp_path / "n1", f"'n2' {REMEDY}", bind=endpoint)
    member.close()
    with sync.Node(data_dir=str(tmp_path / "n1"), bind=endpoint) as node:
        assert node.kv.get("n2", timeout=60).value == b"kept"
    assert run("0.6.0", "n1")[1].startswith("tcp://")


def test_a_seed_without_its_data_founds_nothing_beside_older_members(run):
    seed, endpoint = run("0.5.0", "n1", bind=f"tcp://127.0.0.1:{free_port(4)}")
    member, _ = run("0.5.0", "n2", join=[endpoint])
    seed.close()
    with sync.Node(name="n1", data_dir=":temp:", bind=endpoint) as node:
        assert re.search(REMEDY, eventually("n2 dials", lambda: version_problem(node)))
        with pytest.raises(fdn.NoQuorum, match=REMEDY):
            node.kv.put("key", "value", timeout=1)
        member.close()
        node.kv.put("key", "value", timeout=60)
        assert not version_problem(node)


def test_a_seed_that_has_missed_the_confirmation_reports_why_it_is_alone(run):
    with sync.Node(name="n1") as node:
        later = run(LATER, "n2")[1]
        with pytest.raises(fdn.VersionMismatch):
            node.join(later)
        assert f"install fdn {LATER}" in eventually("it reports", lambda: version_problem(node))


def test_a_backup_of_a_later_version_is_refused(run, tmp_path):
    def command(*words):
        return subprocess.run([sys.executable, "-m", "fdn", *words], capture_output=True, text=True, check=False)

    file = str(tmp_path / "backup")
    assert command("backup", file, "--join", run(LATER, "n1")[1], "--timeout", "60s").returncode == 0
    with sync.Node(data_dir=":temp:") as node:
        assert f"fdn {LATER} has made this backup" in command("restore", file, "--join", node.endpoint).stderr
        assert node.kv.get("n1") is None


def test_a_node_refuses_the_data_of_a_later_confirmed_version(run, tmp_path):
    run(LATER, "n1")[0].close()
    assert_refused(tmp_path / "n1", f"holds data of fdn {LATER}")
    assert f"holds data of fdn {LATER}" in str(_data_folder(tmp_path / "n1"))  # the check of `fdn doctor`


def test_the_last_release_opens_the_data_until_the_confirmation(run, tmp_path):
    folder = tmp_path / "n1"
    run("0.6.0", "n1")[0].close()
    with sync.Node(data_dir=str(folder)) as node:
        node.kv.put("key", "value", timeout=60)
    process, endpoint = run("0.6.0", "n1")
    assert endpoint.startswith("tcp://")
    process.close()
    with sync.Node(data_dir=str(folder)) as node:
        node.ask("n1", "fdn.upgrade.confirm")
    before = files_of(folder)
    assert f"this data_dir needs fdn {fdn.__version__}" in run("0.6.0", "n1")[1]
    assert files_of(folder) == before
