"""Each way to start a node, with default settings, against each stored feature: a write is refused, or it lasts."""

import contextlib
import os
import shutil
import signal
import sys
from pathlib import Path

import psutil
import pytest

import fdn
from fdn import sync
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from fdn.testing import eventually
from tests.integration.run.stored_app import Shop

pytestmark = pytest.mark.slow

RUN = "-m fdn run stored_app:app --bind {bind}"
# For each way: its commands, and whether it has a disk. `fdn node run` gets a stateless worker for the app.
WAYS = {
    "fdn run": ([RUN], True),
    "fdn run with a port range": ([RUN + "+"], True),
    "fdn run with a name": ([RUN + " --name n1"], True),
    "fdn run --workers": ([RUN + " --workers 2"], True),
    "fdn run --reload": ([RUN + " --reload"], True),
    "fdn node run": (["-m fdn node run --bind {bind}", "-m fdn run stored_app:app --stateless --join {bind}"], True),
    "fdn up": (["-m fdn up 1 --app stored_app:app --no-dashboard --base-port {port}"], True),
    "App.run": (["stored_app.py run {bind}"], True),
    "Node": (["stored_app.py embedded {bind}"], False),
    "sync.Node": (["stored_app.py blocking {bind}"], False),
}


def register(client):
    return client.quorum("carts", [min(it.name for it in client.members() if it.raft_status and not it.is_stateless)])


def finish_order(client, n):
    run = client.tasks.run("order", f"order-{n}")
    run.signal("paid", 1)
    return run.result() == 2 * n + 1


def store_event(client, n):
    client.streams.create("orders", "orders.>")
    client.publish("orders.new", n)


# For each feature: the write number `n`, and the test that the cluster holds it. `reply` is the write's result.
FEATURES = {
    "key": (lambda c, n: c.kv.put(f"k{n}", "v"), lambda c, n, reply: c.kv.get(f"k{n}").value == b"v"),
    "counter": (lambda c, n: c.counter("visits").add(), lambda c, n, reply: c.counter("visits").get() == n),
    "sequence": (lambda c, n: c.sequence("bills").next(), lambda c, n, reply: c.sequence("bills").next() > reply),
    "register": (
        lambda c, n: register(c).write(f"k{n}", b"v"),
        lambda c, n, reply: register(c).read(f"k{n}").value == b"v",
    ),
    "CRDT": (lambda c, n: c.eventual.set("seen").add(str(n)), lambda c, n, reply: c.eventual.set("seen").has(str(n))),
    "queue": (lambda c, n: c.queue("jobs").put(b"job"), lambda c, n, reply: c.queue("jobs").size() == n),
    "release": (lambda c, n: c.config(Shop).set(batch=n), lambda c, n, reply: c.call("batch") == n),
    "stream": (store_event, lambda c, n, reply: c.streams.info("orders").events == n),
    "task": (
        lambda c, n: c.submit("double", n, id=f"task-{n}", after="1h"),
        lambda c, n, reply: c.tasks.run("double", f"task-{n}").info().state == "scheduled",
    ),
    "workflow": (lambda c, n: c.submit("order", n, id=f"order-{n}"), lambda c, n, reply: finish_order(c, n)),
    "actor": (lambda c, n: c.actor("till", "one").add(1), lambda c, n, reply: c.actor("till", "one").add(0) == n),
}


@contextlib.contextmanager
def running(commands, folder, port, end):
    """Start the commands, and yield a client. Then end every process with SIGTERM or SIGKILL."""
    bind = f"tcp://127.0.0.1:{port}"
    variables = {name: value for name, value in os.environ.items() if not name.startswith("FDN_")}
    variables |= {f"XDG_{kind}": str(folder / kind) for kind in ("CONFIG_HOME", "STATE_HOME", "DATA_HOME")}
    with contextlib.ExitStack() as stack:
        words = [[sys.executable, *it.format(bind=bind, port=port).split()] for it in commands]
        processes = [stack.enter_context(launch(it, cwd=folder, env=variables)) for it in words]
        with contextlib.closing(sync.Client(bind, timeout=60)) as client:
            client.connect(wait=60)
            eventually("the app serves", lambda: client.call("batch") >= 0)
            eventually("all workers run", lambda: len(client.members()) >= 2 or "--workers" not in commands[0])
            yield client
        family = [it for process in processes for it in psutil.Process(process.pid).children(recursive=True)]
        if end == "SIGTERM":
            assert -signal.SIGKILL not in [process.stop(60) for process in reversed(processes)]
        for process in (*family, *processes):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
    eventually("all processes have ended", lambda: not any(map(is_alive, family)))


def is_alive(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


def write_all(client, n):
    """Return the reply of each acknowledged write. Any other write must be refused with the remedy."""
    replies, refusals = {}, []
    for feature, (write, _) in FEATURES.items():
        try:
            replies[feature] = write(client, n)
        except (fdn.ConfigError, fdn.NoQuorum) as refusal:
            refusals.append(refusal)
    assert all("data_dir" in str(it) and not it.facts.get("maybe_carried_out") for it in refusals), refusals
    return replies


def missing(client, n, replies):
    return [feature for feature, reply in replies.items() if not FEATURES[feature][1](client, n, reply)]


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("way", WAYS)
def test_an_acknowledged_write_survives_sigterm_and_sigkill_of_every_process(way, tmp_path):
    commands, has_disk = WAYS[way]
    shutil.copy(Path(__file__).with_name("stored_app.py"), tmp_path)
    port = free_port(12)
    with running(commands, tmp_path, port, "SIGTERM") as client:
        replies = write_all(client, 1)
        assert [*replies] == ([*FEATURES] if has_disk else [])
    with running(commands, tmp_path, port, "SIGKILL") as client:
        assert not missing(client, 1, replies)
        replies = write_all(client, 2)
        assert [*replies] == ([*FEATURES] if has_disk else [])
    with running(commands, tmp_path, port, "SIGKILL") as client:
        assert not missing(client, 2, replies)
