import json

import pytest

from fdn.cli.root import run
from fdn.services.doctor.commands import doctor
from fdn.services.doctor.commands.machine_checks import CheckResult, Verdict

WELL = CheckResult("clock", Verdict.OK, "ticks")
ODD = CheckResult("ports", Verdict.WARN, "7401 in use", "take others")
BAD = CheckResult("libzmq", Verdict.FAIL, "gone", "install it")


@pytest.mark.parametrize(("found", "status"), [([WELL], 0), ([WELL, ODD], 0), ([WELL, ODD, BAD], 9)])
def test_only_a_failure_is_degraded(
    found: list[CheckResult], status: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(doctor, "examine_machine", lambda invocation: found[:1])
    monkeypatch.setattr(doctor, "examine_security", lambda invocation: found[1:])
    monkeypatch.setattr(doctor, "examine_services", lambda invocation: [])
    assert run(["doctor"]) == status
    out, err = capsys.readouterr()
    assert len(out.splitlines()) == 1 + len(found)
    assert err.splitlines() == [f"{check.name}: {check.hint}" for check in found if check.hint]
    assert run(["doctor", "--json"]) == status
    out, err = capsys.readouterr()
    assert err == ""
    assert json.loads(out)[0] == {"name": "clock", "verdict": "ok", "detail": "ticks", "hint": ""}


def test_doctor_examines_this_machine(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["doctor", "--json"]) in (0, 9)
    assert "libzmq" in [check["name"] for check in json.loads(capsys.readouterr().out)]
