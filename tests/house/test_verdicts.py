"""Each soak and benchmark passes a good run, and fails a run that is empty, incomplete, idle or bad."""

import copy
import importlib
import json
from pathlib import Path

import pytest

from tools import door, runs
from tools.benches.bench import BENCHES
from tools.soaks import SOAKS, healing

ROOT = Path(__file__).parents[2]


def zeros(names):
    return dict.fromkeys(names.split(), 0)


def ones(names):
    return dict.fromkeys(names.split(), 1)


# By module: a good result that holds only judged figures, and changes of which each must fail.
RUNS = {
    "soaks.actors": (
        zeros("lost doubled transfers_lost transfers_doubled transfers_failed sum_changed_cents refused_but_booked")
        | ones("calls moves unavailable_s_p50 busiest_to_mean pipeline_values")
        | ones("transfers_accepted transfers_refused new_field_after_roll_back")
        | {"pipeline_is_equal": True},
        {"calls": 0, "lost": 1, "doubled": 1, "unavailable_s_p50": 2.1, "pipeline_is_equal": False}
        | {"sum_changed_cents": 1, "refused_but_booked": 1, "transfers_refused": 0},
    ),
    "soaks.capacity": ({"kinds": [{"kind": "cpu", "error": 0.1}]}, {"kinds": [], "kinds.0.error": -0.3}),
    "soaks.cluster": (
        {"failure": "", "false_deaths": 0} | ones("formed_s idle_cpu killed agreed_s"),
        {"killed": 0, "failure": "too slow", "false_deaths": 1},
    ),
    "soaks.cluster_clients": (
        {"failure": "", "false_deaths": 0, "tasks_lost": 0} | ones("killed interrupted_runs idle_client_kb"),
        {"killed": 0, "interrupted_runs": 0, "tasks_lost": 1, "idle_client_kb": 201},
    ),
    "soaks.code": (
        {"modules": 6, "rows_compared": 9, "shares": [1, 2, 3], "shares_after_kill": [3, 3], "wrong_builds": []}
        | {"equal_on_three": True, "equal_after_kill": True},
        {"rows_compared": 0, "shares": [6], "shares_after_kill": [3, 2], "wrong_builds": ["wider type"]},
    ),
    "soaks.cuts": ({"nodes": 6, "rows": [{"recovery_s": 2}]}, {"nodes": 1, "rows": [], "rows.0.recovery_s": 11}),
    "soaks.everything.command": (
        zeros("lost doubled unfinished diverged")
        | {"operations": {"call": 9}, "faults": {"cut": 1}, "errors": [], "availability": 1}
        | {"heaps": {"n1": {"bytes_per_operation": 3, "over_limit": []}}, "resident_growth": {"memory_mb": 0.01}}
        | {"disk": {"bytes_per_operation": 3, "over_limit": []}, "slopes": {"descriptors": {"low": -1}}},
        {
            "faults": {},
            "lost": 1,
            "diverged": 1,
            "availability": 0.99,
            "slopes.descriptors": None,
            "slopes.descriptors.low": 0.1,
            "heaps.n1.bytes_per_operation": 100,
            "heaps.n1.over_limit": ["Log._entries"],
            "disk.bytes_per_operation": 100,
            "resident_growth.memory_mb": 0.2,
        },
    ),
    "soaks.flows.command": (
        zeros("reordered held_up_by_others leaked_context changed_bytes over_budget lost_in_silence broken")
        | zeros("lost_while_alive failed_while_progressing")
        | ones("sent checked"),
        ones("reordered held_up_by_others leaked_context changed_bytes over_budget lost_in_silence broken")
        | ones("lost_while_alive failed_while_progressing")
        | zeros("sent checked"),
    ),
    "soaks.founding": (
        zeros("two_groups no_group") | {"rows": [ones("founders cluster_ids")]},
        {"rows": [], "two_groups": 1, "no_group": 1, "rows.0.founders": 0},
    ),
    "soaks.half": (
        ones("eventual_writes all_visible_s")
        | {"gone": ["n1"], "meanwhile": {"calls": {"ok": 5}}, "lost": {"sloppy": 0}, "equal": True},
        {"gone": [], "meanwhile.calls.ok": 0, "lost.sloppy": 1, "equal": False},
    ),
    "soaks.healing": (
        ones("faults actions look_alikes healthy_after_s_max below_off availability")
        | zeros("wrong_actions wrongly_praised untold")
        | {"errors": []},
        {"faults": 0, "availability": 0.89, "below_off": 0.8, "healthy_after_s_max": 60, "wrong_actions": 1}
        | {"healthy_after_s": {"leak": [9]}, "wrongly_praised": 1, "untold": 1, "look_alikes": 0, "unhealed": 1},
    ),
    "soaks.incidents": (
        zeros("missed wrong_cause not_cleared false figure_error") | {"faults": {"kill": {}}},
        {"faults": {}, "missed": 1, "figure_error": 0.2},
    ),
    "soaks.mesh": (
        ones("calls routed_well") | zeros("idempotent_failed by_unable") | {"faults": {"kill": 1}},
        {"faults": {}, "routed_well": 0.98, "idempotent_failed": 0.001, "by_unable": 1},
    ),
    "soaks.metrics": (
        {
            "killed": "n2",
            "stopped": "n3",
            "whole": {"missing": [], "count": 9, "raw_count": 9, "error_max": 0},
            "degraded": {"missing": ["n2", "n3"], "count": 3, "raw_count": 3, "error_max": 0},
        },
        {"whole.count": 8, "degraded.missing": ["n2"], "degraded.error_max": 0.02},
    ),
    "soaks.orders": (
        ones("placed redelivered queue_placed queue_sigkill") | zeros("lost queue_lost"),
        {"redelivered": 0, "queue_placed": 0, "lost": 1, "queue_lost": 1},
    ),
    "soaks.outbox": (
        zeros("lost phantom repeated rows_left stored_beyond_committed")
        | ones("committed_with_django committed_with_sqlalchemy rolled_back"),
        {"lost": 1, "phantom": 1, "repeated": 1, "committed_with_django": 0, "rolled_back": 0},
    ),
    "soaks.bridge.command": (
        zeros("lost wrong_answers two_holders hung worse_than_direct miscounted broken_by_nodes")
        | {"comparisons": [{"arrived": 1}], "node_faults": [{"arrived": 1}]}
        | {"acknowledged": {"kv": 1}, "successes": {"call": {"c": 6}}, "kills": ones("node program bridge")},
        ones("lost wrong_answers two_holders hung worse_than_direct miscounted broken_by_nodes")
        | zeros("acknowledged.kv successes.call.c kills.bridge")
        | {"comparisons": []},
    ),
    "soaks.polyglot": (
        ones("results_compared interrupted")
        | zeros("lost two_results failed_unbegun limits_exceeded")
        | {"acknowledged": 100, "faults": {"kill_worker": 1}, "limits_reached": 2},
        {"faults": {}, "failed_unbegun": 1, "lost": 1, "two_results": 1, "limits_reached": 1, "limits_exceeded": 1},
    ),
    "soaks.power_cuts": (ones("rounds writes") | {"lost": 0}, {"rounds": 0, "writes": 0, "lost": 1}),
    "soaks.restore": (
        zeros("missing doubled inconsistent gone_back failed_writers command_growth_mib node_growth_mib")
        | ones("backup_time_ratio restore_time_ratio")
        | {"rounds": [ones("keys steps_during_backup")]}
        | {"options": ones("streams tasks keys"), "wrong_with_options": 0},
        {"rounds.0.steps_during_backup": 0, "missing": 1, "backup_time_ratio": 13, "node_growth_mib": 21}
        | {"wrong_with_options": 1, "options.streams": 0},
    ),
    "soaks.snapshot": (
        {"mib": 9, "before": {"write": {"count": 5}}, "during": {"write": {"count": 5}}, "elections": 0},
        {"during.write.count": 0, "elections": 1},
    ),
    "soaks.stops.command": (
        zeros("lost doubled reordered failed miscounted dirty_exits broken") | ones("sent handled stops"),
        ones("lost doubled reordered failed miscounted dirty_exits broken") | zeros("sent handled stops"),
    ),
    "soaks.storm": (
        {
            "policies": {
                "adaptive": ones("recovery_s urgent_answered")
                | {"goodput_per_s": [9], "trigger_per_s": 30, "bulk_answered": 0.1}
            }
        },
        {
            "policies.adaptive.goodput_per_s": [0],
            "policies.adaptive.recovery_s": 3,
            "policies.adaptive.bulk_answered": 0.5,
        },
    ),
    "soaks.streams": (
        zeros("lost diverged stored_twice out_of_order again_unmarked begun_stale")
        | {"acknowledged": 9, "faults": {"kill": 1}},
        {"acknowledged": 0, "faults": {}, "lost": 1, "stored_twice": 1},
    ),
    "soaks.tasks": (
        ones("results_compared resumed resumed_s_p50")
        | zeros("lost two_results diverged stuck out_of_order")
        | {"acknowledged": 1000, "faults": {"kill": 1}},
        {"acknowledged": 999, "resumed": 0, "resumed_s_p50": 2.1, "lost": 1, "two_results": 1, "stuck": 1},
    ),
    "soaks.topologies": ({"writes": 9, "gaps_s": {"1 hyparview": 0}, "lost": 0}, {"writes": 0, "lost": 1}),
    "soaks.traces": (
        ones("with_parent with_parent_at_end slow_planted slow_first"),
        {"with_parent_at_end": 0.9, "slow_first": 0},
    ),
    "soaks.tuning": (
        {"loads": [{"is_worse": False, "rest_s": 9}], "gain_mean": 0.3},
        {"loads": [], "loads.0.is_worse": True, "gain_mean": 0.1},
    ),
    "soaks.upgrade": (
        {kind: {"acknowledged": 1} for kind in ones("calls keys sets registers jobs tasks workflows actors")}
        | ones("client_calls restarts")
        | zeros("lost stored_twice doubled failed_calls wrong_values untried_values"),
        {"jobs.acknowledged": 0, "client_calls": 0, "lost": 1, "doubled": 1, "failed_calls": 1, "wrong_values": 1},
    ),
    "soaks.witness": ({"rows": [{"writes": 9}], "lost": 0}, {"rows": [], "rows.0.writes": 0, "lost": 1}),
    "benches.against": (
        {name: {"ratio": 1} for name in ones("cast kv_put import_fdn import_node import_client help")}
        | {lone + name: {"ratio": 1} for name in ("call", "task", "step", "actor_call") for lone in ("", "lone_")},
        {"step.ratio": float("nan")},
    ),
    "benches.bench": ({"cast": {"messages_per_s": 9}}, {"cast.messages_per_s": 0}),
    "benches.peers.messaging": (
        {"loads": {"calls": {"per_s": {"local": [9]}, "processor_us": {"local": [8]}}}},
        {"loads.calls.per_s.local.0": 0, "loads.calls.processor_us.local": [], "loads": {}},
    ),
    "benches.work": ({"measured": ["fdn"], "failed": {}}, {"measured": [], "failed": {"actors": "an error"}}),
    "benches.peers.suite": ({"rows": [{"median": 9}]}, {"rows": [], "cluster": {"formed_s": None}}),
    "fuzzing.fuzz": (
        {"inputs": 9, "crashes": 0, "honest": {"after": {"ping": {"calls": 9, "failed": 1}}}},
        {"inputs": 0, "crashes": 1, "honest.after.ping.failed": 9},
    ),
    "sim.mutants": ({"rows": [{"caught": True}]}, {"rows": [], "rows.0.caught": False}),
    "sim.raft_real": (
        ones("ok availability") | {"linearizable": True, "faults": {"kill": 1, "cut": 0}},
        {"ok": 0, "availability": 0, "faults.kill": 0, "linearizable": False},
    ),
}


def changed(result, path, value):
    *parents, last = (int(key) if key.isdigit() else key for key in path.split("."))
    inner = result = copy.deepcopy(result)
    for key in parents:
        inner = inner[key]
    inner[last] = value
    return result


def test_each_soak_and_benchmark_has_a_row():
    assert {f"soaks.{it}" for it in SOAKS.values()} | {f"benches.{it}" for it in BENCHES.values()} <= RUNS.keys()


@pytest.mark.parametrize("module", RUNS)
def test_only_a_good_run_passes(module):
    verdict = importlib.import_module(f"tools.{module}").verdict
    good, changes = RUNS[module]
    assert verdict(good) == {}
    assert verdict(type(good)())
    for name in good if isinstance(good, dict) else ():
        assert verdict({key: value for key, value in good.items() if key != name}), f"passes without {name}"
    for path, value in changes.items():
        assert verdict(changed(good, path, value)), f"passes with {path} = {value}"


_LOOK_ALIKE = {"look_alike": "long_task", "actions": [], "wrong": []}


@pytest.mark.parametrize(
    ("faults", "failed", "off_s", "missed"),
    [
        (1, 5, {"hang": 600}, []),
        (1, 100, {"hang": 600}, ["availability"]),
        (1, 5, {}, ["below_off"]),
        (0, 0, {"hang": 600}, ["faults", "actions", "healthy_after_s_max", "below_off"]),
    ],
)
def test_healing_skips_no_criterion(faults, failed, off_s, missed):
    trial = {"fault": "hang", "healthy_after_s": 20, "actions": ["restart n1: helped"], "wrong": []}
    lane = {"trials": [trial] * faults + [_LOOK_ALIKE], "requests": 100, "failed_requests": failed, "error": ""}
    assert healing.judged([lane], off_s)["missed"] == missed


def test_healing_measures_a_missing_comparison_once(tmp_path, monkeypatch, capsys):
    lanes = []

    async def lane(faults, options, starting, *, heals, has_phases=False):
        lanes.append(heals)
        trial = {"fault": "hang", "healthy_after_s": 20 if heals else 600, "actions": ["restart"], "wrong": []}
        return {"trials": [_LOOK_ALIKE, trial], "requests": 100, "failed_requests": 0, "error": ""}

    monkeypatch.setattr(healing, "_lane", lane)
    for more in ([], [], ["--off", "hang"]):
        assert healing.run(["--faults", "hang", "--parts", str(tmp_path), *more]) == 0
    assert lanes == [False, True, True, False]


def test_each_command_has_its_help(capsys):
    commands = [["soak"], ["bench"], ["fuzz"]]
    commands += [["soak", name] for name in SOAKS] + [["bench", name] for name in BENCHES]
    for verb, *words in commands:
        with pytest.raises(SystemExit, match="0"):
            door.VERBS[verb].run(ROOT, [*words, "--help"])
        assert capsys.readouterr().out.startswith(" ".join(["usage: python3 -m tools", verb, *words]))


def test_a_report_has_a_file_and_the_misses(tmp_path, capsys):
    result = {"lost": 1, "news": {"p50_s": None}, "rows": [{"kind": "kill", "s": 0.25, "why": "x" * 40}]}
    assert runs.report(tmp_path / "out.json", result, runs.Targets({"lost": runs.NONE})(result)) == 1
    assert "lost" in capsys.readouterr().err
    assert json.loads((tmp_path / "out.json").read_text()) == result
