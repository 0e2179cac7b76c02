"""`fdn doctor --all` leaves closed deaths out, and puts the recovery of consensus first."""

import pytest

from fdn.services.doctor.commands import doctor
from fdn.services.doctor.commands.machine_checks import CheckResult, Verdict
from fdn.warnings.problems import Problem, ProblemList


def test_only_a_death_that_is_still_a_problem_counts_as_a_missing_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    listed = [
        Problem(kind="node_gone", subject="open", level="critical", sentence="node open is dead"),
        Problem(kind="node_gone", subject="replaced", level="notice", sentence="node replaced is dead"),
    ]
    monkeypatch.setattr(doctor, "cluster_problems", lambda client: ProblemList(listed))
    missing = {"open": "dead", "closed": "dead", "replaced": "dead", "slow": "silent"}
    doctor._drop_settled_deaths(None, missing)
    assert missing == {"open": "dead", "slow": "silent"}


def test_the_recovery_of_consensus_is_the_first_step(capsys: pytest.CaptureFixture[str]) -> None:
    names = ("partition_majority", "consensus:majority")
    doctor._print_steps([CheckResult(name, Verdict.FAIL, "no majority") for name in names])
    assert "1. consensus:majority" in capsys.readouterr().out
