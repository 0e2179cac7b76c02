import json
from typing import Any
from unittest import mock

import pytest

import fdn
from fdn.cli import raft as raft_commands
from fdn.cli.root import run
from tests.unit.fdn.cli.fakes import FakeCluster

CHANGED = {
    "age_ms": 1500,
    "role": "leader",
    "term": 2,
    "leader": "n1",
    "cause": "a majority voted for us",
    "by": None,
    "detail": "",
}


@pytest.fixture
def group(world: FakeCluster) -> FakeCluster:
    for number in (1, 2):
        world.add(f"n{number}", 7390 + 10 * number)
    ids = [member["node"] for member in world.members]
    status = {"name": "n1", "role": "leader", "leader": ids[0], "voters": ids, "missing": "", "history": [CHANGED]}
    world.answers["fdn.raft.status"] = lambda me, payload: dict(status)
    world.answers["fdn.raft.peers"] = lambda me, payload: [{"node": node} for node in ids]
    return world


@pytest.mark.usefixtures("group")
def test_every_change_of_leader_has_a_cause(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["raft", "status"]) == 0
    assert "n1, n2" in capsys.readouterr().out
    assert run(["raft", "status", "--explain"]) == 0
    assert "a majority voted for us" in capsys.readouterr().out
    assert run(["raft", "status", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["history"] == [CHANGED]


def test_differing_states_are_reported_by_the_exit_status(group: FakeCluster) -> None:
    digests = {"n1": "aa", "n2": "aa"}

    def digest(me: dict[str, Any], payload: Any) -> dict[str, Any]:
        return {"index": 7, "digest": digests[me["name"]]}

    group.answers["fdn.raft.digest"] = digest
    assert run(["raft", "verify"]) == 0
    digests["n2"] = "bb"
    assert run(["raft", "verify"]) == 9


def test_a_removed_member_is_instructed_to_stay_out(group: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    group.answers["fdn.raft.aside"] = lambda me, payload: None
    group.answers["fdn.raft.change"] = lambda me, payload: {"voters": [group.members[0]["node"]], "learners": []}
    assert run(["raft", "remove", "n2"]) == 2  # nobody to ask
    assert run(["raft", "remove", "n2", "--yes", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"voters": ["n1"], "learners": []}
    assert ("n2", "fdn.raft.aside", True) in group.asked


@pytest.mark.parametrize(("status", "requests"), [("alive", ["fdn.raft.aside"]), ("dead", [])])
def test_only_a_live_member_gets_a_request_to_step_aside(status, requests):
    names = "connected", "members_of", "find_member", "member_client", "send_request", "_change_membership"
    with mock.patch.multiple(raft_commands, **dict.fromkeys(names, mock.DEFAULT)) as fakes:
        fakes["find_member"].return_value = {"name": "n2", "node": "n2@1", "status": status}
        fakes["_change_membership"].return_value = []
        assert run(["raft", "remove", "n2", "--yes"]) == 0
    assert [call.args[1] for call in fakes["send_request"].call_args_list] == requests
    assert fakes["_change_membership"].call_args.kwargs == {"remove": "n2@1"}


def test_verify_gives_up_while_indexes_differ(capsys):
    with mock.patch.multiple(
        raft_commands,
        connected=mock.MagicMock(),
        members_of=mock.Mock(),
        send_request=lambda *args: [{"node": 1}, {"node": 2}],
        find_member=lambda members, node: {"status": "alive", "index": node},
        _digest=lambda client, holder: holder,
        _VERIFY_BACKOFF_S=0,
    ):
        assert run(["raft", "verify"]) != 0
    assert "never at the same index" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("has_log", "flag", "code", "runs"), [(False, "--yes", 9, 0), (True, "--dry-run", 0, 0), (True, "--yes", 0, 1)]
)
def test_recovery_needs_a_log_and_no_dry_run(tmp_path, has_log, flag, code, runs):
    remains = mock.Mock(best=mock.Mock() if has_log else None, why_none="no log", survey=list, others=list)
    with mock.patch.multiple(
        "fdn.coordination.raft_group.recovery", SurvivingLogs=mock.DEFAULT, recover_from=mock.DEFAULT
    ) as fakes:
        fakes["SurvivingLogs"].return_value.__enter__.return_value = remains
        assert run(["raft", "recover", str(tmp_path), flag]) == code
    assert fakes["recover_from"].call_count == runs


@pytest.mark.parametrize("words", [["add-voter", "n2"], ["remove", "n2", "--yes"]])
def test_a_change_waits_for_the_same_change_of_the_autopilot(group, monkeypatch, capsys, words):
    monkeypatch.setattr("fdn.cli.watch_loop.sleep", lambda seconds: None)
    nodes = [it["node"] for it in group.members[:2]]
    is_added = words[0] == "add-voter"
    outcome = {"voters": nodes, "learners": []} if is_added else fdn.NotFound("it does not hold the log")
    group.answers["fdn.raft.aside"] = lambda me, payload: None
    group.answers["fdn.raft.change"] = mock.Mock(side_effect=[fdn.Conflict("another change is under way"), outcome])
    group.answers["fdn.raft.peers"] = lambda me, payload: [{"node": nodes[0], "role": "leader"}]
    assert run(["raft", *words, "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"voters": ["n1", "n2"] if is_added else ["n1"], "learners": []}
