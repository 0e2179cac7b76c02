"""`soak cluster` with a few real nodes."""

import json

import pytest

from tools.soaks import cluster


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("start", ["", "--fork"])
def test_a_small_cluster_forms_and_agrees(capsys, start):
    assert cluster.run(f"--nodes 3 --preset local --settle 0 --idle 100ms --json {start}".split()) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["nodes"], result["killed"]) == (3, 1)
    assert None not in (result["formed_s"], result["agreed_s"], result["idle_cpu"])
    assert 0 < result["idle_pss_mb"] <= result["idle_rss_mb"]


@pytest.mark.long
def test_every_member_makes_a_call_and_takes_a_lock(capsys):
    arguments = "--nodes 5 --per-process 2 --fork --use --kill 0 --preset local --settle 0 --idle 100ms --json"
    assert cluster.run(arguments.split()) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["killed"], result["agreed_s"], result["false_deaths"]) == (0, None, 0)
    assert result["used_s"] >= result["lock_s_max"] >= 0


@pytest.mark.long
def test_client_workers_end_every_task_although_half_of_them_are_killed(capsys):
    cluster.run(["--workers", "6", "--tasks", "300", "--settle", "0", "--idle", "100ms", "--json"])
    result = json.loads(capsys.readouterr().out)  # six clients are too few to judge their memory
    assert (result["failure"], result["killed"], result["tasks_lost"]) == ("", 3, 0)
    assert result["interrupted_runs"]


@pytest.mark.parametrize(
    "arguments",
    [
        "--workers 1",
        "--workers 9 --features",
        "--per-process 0",
        "--nodes 1",
        "--nodes 3 --use --kill 0",
        "--nodes 4 --kill 4",
        "--nodes 99999999",
        "--idle soon",
    ],
)
def test_an_impossible_plan_is_a_usage_error(arguments):
    with pytest.raises(SystemExit, match="2"):
        cluster.run(arguments.split())
