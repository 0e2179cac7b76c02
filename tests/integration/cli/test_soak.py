"""`fdn soak` with real processes."""

import json
import signal

import pytest

from fdn.testing import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.mark.long
def test_a_soak_passes_through_a_kill_and_leaves_nothing_after_ctrl_c(cluster):
    one, two, _ = cluster(3, "--expect", "3")
    words = ("soak", "--join", one.endpoint, "--duration", "1h", "--json")
    soak = cluster.spawn(*words, environment={"FDN_CLUSTER": cluster.name})
    with two.client() as client:
        eventually("the traffic has begun", lambda: len(client.kv.list("soak-")) > 2)
        one.kill()
        count = len(client.kv.list("soak-"))
        eventually("the traffic goes on", lambda: len(client.kv.list("soak-")) > count + 2)
        soak.send_signal(signal.SIGINT)
        report = json.loads(soak.communicate(timeout=150)[0])
        assert (soak.returncode, report["passed"], report["skipped"]) == (130, True, {}), report
        left = [it.key for it in client.kv.list("") if report["prefix"] in it.key]
        assert left == ["fdn.streams/" + report["prefix"]]  # the tombstone of each deleted stream
        assert (client.streams.list(), client.tasks.counts()) == ([], [])


@pytest.mark.long
def test_a_soak_reports_an_outage_while_only_its_own_worker_lives(cluster):
    [node] = cluster(1, "--expect", "1")
    words = ("soak", "--join", node.endpoint, "--duration", "1h", "--grace", "1s", "--json", "--folder", "run")
    soak = cluster.spawn(*words, "--skip", "event,lock,barrier,task", environment={"FDN_CLUSTER": cluster.name})
    with node.client() as client:
        eventually("the traffic has begun", lambda: len(client.kv.list("soak-")) > 2)
    node.kill()
    failures = cluster.folder / "run/failures.txt"
    eventually("calls fail", lambda: failures.exists() and failures.read_text().count("call after") > 5, 60)
    node.start()
    soak.send_signal(signal.SIGINT)
    report = json.loads(soak.communicate(timeout=150)[0])
    assert report["skipped"] == {}
    assert next(it for it in report["kinds"] if it["kind"] == "call")["availability"] < 0.9
    assert report["outages"]


@pytest.mark.long
def test_a_soak_of_a_settings_file_causes_a_fault_and_spares_the_files_folders(cluster):
    (cluster.folder / "prod.toml").write_text(f'data_dir = "{cluster.folder}/data"\n[calls]\ntimeout_s = 9\n')
    done = cluster.command("soak", "--config", "prod.toml", "--duration", "4s", "--json", timeout_s=200)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert report["ignored_settings"] == {"data_dir": "prod.toml:1"}
    assert [it["fault"] for it in report["faults"]] == ["kill"]
    assert not (cluster.folder / "data").exists()
