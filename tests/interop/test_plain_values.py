"""The clients of other languages, and the Python client of the last release, get typed values in their plain forms."""

import os
import subprocess
import sys

import pytest

from fdn.testing import ProcessCluster, eventually
from tests.interop.exits_app import CHUNKS, FILE, SMALL, plain, typed
from tests.interop.peers import HERE, LANGUAGES, PATIENCE_S, PATIENT, ROOT
from tools.benches.against import unpacked

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

RELEASE = "97aa6bf83"


@pytest.fixture(scope="module")
def nodes():
    with ProcessCluster(environment=PATIENT) as cluster:
        yield cluster(2, app="tests.interop.exits_app:app")


@pytest.fixture(scope="module")
def script(nodes):
    with nodes[1].client(PATIENCE_S) as client:
        client.streams.create("stored", "stored.>", copies=1)
        assert client.call("sample.reply", SMALL) == typed()
        yield client


def is_plain(value, size=SMALL):
    return {**value, "at": value["at"].to_datetime()} == plain(size)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("language", LANGUAGES)
def test_a_client_in_another_language_gets_plain_values(start, nodes, script):
    peer = start(nodes[0])
    for size in (SMALL, 300_000):
        assert is_plain(peer.ask("call", to="sample.reply", body=size), size)
    assert [*map(is_plain, peer.items(peer.tell("stream", to="sample.items", body=2)))] == [True, True]

    subscription = peer.tell("subscribe", to=peer.name("news"))
    peer.result(subscription)
    script.publish(peer.name("news"), typed())
    assert is_plain(peer.next(subscription, "event"))

    peer.ask("serve", to=peer.name("echo"), **{"as": "echo"})
    eventually(
        "it serves", lambda: script.call("fdn.node.receivers", {"call": peer.name("echo")}, channel="coordination")
    )
    assert script.call(peer.name("echo"), typed()) == plain()

    peer.ask("serve", to=f"fdn.task.{peer.name('job')}", **{"as": "echo"})
    for size in (SMALL, FILE):
        assert script.submit(peer.name("job"), typed(size)).result(PATIENCE_S)["args"] == [plain(size)]
        request = {"name": "make", "id": script.submit("make", size).id, "wait_s": 50}
        assert is_plain(peer.ask("call", to="fdn.task.get", body=request)["result"], size)


@pytest.mark.parametrize("language", ["typescript"])
def test_the_typescript_package_gets_plain_results(start, nodes):
    peer = start(nodes[0])
    for size in (SMALL, FILE, CHUNKS):
        assert is_plain(peer.ask("result", to="make", body={"size": size}), size)


def test_a_durable_worker_gets_plain_values(start, nodes, script):
    peer = start(nodes[0])
    subject = f"stored.{peer.name('paid')}"
    peer.ask("serve", to=f"fdn.durable.{peer.name('billing')}", pattern=subject, **{"as": "note"})
    script.publish(subject, typed(), durable=True)
    assert is_plain(peer.news("noted")["noted"]["payload"])


@pytest.mark.long
def test_the_python_client_of_the_last_release_gets_plain_values(nodes, script):
    if subprocess.run(["git", "cat-file", "-e", RELEASE], cwd=ROOT, capture_output=True, check=False).returncode:
        pytest.skip(f"this clone lacks the commit {RELEASE}")
    script.publish("stored.released", typed(), durable=True)
    script.submit("cart", typed(CHUNKS), id="released")
    with unpacked(ROOT, RELEASE) as tree:
        command = [sys.executable, HERE / "released_client.py", nodes[0].endpoint]
        environment = os.environ | {"PYTHONPATH": str(tree)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=200, check=False)
    assert (done.returncode, done.stdout) == (0, "0.6.0\n"), done.stderr
