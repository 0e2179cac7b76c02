"""`fdn bench` as typed: one JSON object, and no process left behind however it ends."""

import json
import signal

import psutil
import pytest

from fdn.testing import ProcessCluster, eventually


@pytest.mark.long
def test_nothing_but_one_object_on_standard_output(cluster: ProcessCluster) -> None:
    done = cluster.command("bench", "cast", "--json", "--duration", "250ms", timeout_s=60)
    assert (done.returncode, done.stderr) == (0, "")
    result = json.loads(done.stdout)
    assert result["sent"] == result["received"] > 0
    assert {"messages_per_s", "lost", "wire_bytes", "transport", "handler", "async", "raw", "rounds"} <= set(result)


@pytest.mark.long
@pytest.mark.parametrize(("what", "clients"), [("cast", "sender"), ("events --subscribers 2", "both")])
def test_clients_are_measured_with_and_without_keys(cluster: ProcessCluster, what: str, clients: str) -> None:
    options = ("--clients", clients, "--keys", "--json", "--duration", "50ms", "--count", "500")
    done = cluster.command("bench", *what.split(), *options, timeout_s=120)
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert all(it["sent"] == it["received"] >= 500 for it in (result, result["keys"]))


def test_the_help_offers_no_cluster_to_join(cluster: ProcessCluster) -> None:
    shown = cluster.command("bench", "call", "--help").stdout
    assert "--clients" in shown
    assert "--join" not in shown


def test_an_interrupt_ends_all_of_it(cluster: ProcessCluster) -> None:
    process = cluster.spawn("bench", "call", "--duration", "60s")
    workers = eventually("four workers run", lambda: four_children(process.pid))
    process.send_signal(signal.SIGINT)
    assert process.wait(60) == 130
    # One that was being started just then ends when it finds nobody to take orders from.
    eventually("they have ended", lambda: not [worker for worker in workers if worker.is_running()])


@pytest.mark.long
def test_killing_it_leaves_nothing_behind(cluster: ProcessCluster) -> None:
    process = cluster.spawn("bench", "call", "--duration", "60s")
    workers = eventually("four workers run", lambda: four_children(process.pid))
    process.kill()
    eventually("they have ended", lambda: not [worker for worker in workers if worker.is_running()])


def four_children(pid: int) -> list[psutil.Process]:
    children = psutil.Process(pid).children()
    return children if len(children) == 4 else []


@pytest.mark.long
def test_stall_on_real_processes(cluster: ProcessCluster) -> None:
    cluster.environment["FDN_KEY_FILE"] = "missing.key"  # a benchmark ignores the user's settings

    def undisturbed() -> bool:
        """Whether nothing went wrong while nothing was done: a busy machine may bring that about, once."""
        done = cluster.command("bench", "stall", "--scenario", "idle", "--json")
        assert done.returncode == 0, done.stderr
        idle = json.loads(done.stdout)["idle"]
        assert idle["calls"] > 0
        return bool(idle["suspicions"] == idle["deaths"] == idle["calls_failed"] == 0)

    eventually("nobody is accused, and every call answered", undisturbed, 200.0)
