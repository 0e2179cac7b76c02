"""A few seeds of the generators for deployments and cancellations pass, and their oracles catch a planted fault."""

import pytest

from tools.sim.cancel_scenario import CANCELS
from tools.sim.report import Violation, run_seeds
from tools.sim.signature_scenario import SIGNATURES


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(
    ("scenario", "target", "fault", "reason"),
    [
        (SIGNATURES, "tasks.face.signature.rebind_packed", lambda packed, *_: packed, "shifted"),
        (CANCELS, "workflows.unsettled_steps.UnsettledSteps.on_start", lambda *_: None, "lost"),
    ],
    ids=["signatures", "cancels"],
)
def test_seeds_pass_until_a_fault_is_planted(scenario, target, fault, reason, monkeypatch):
    run_seeds(scenario, range(4))
    monkeypatch.setattr(f"fdn.services.{target}", fault)
    with pytest.raises(Violation, match=reason):
        run_seeds(scenario, range(6))


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(
    ("target", "fault", "reason"),
    [
        ("tasks.face.signature.check_fields", lambda *_: None, "defaulted"),
        ("actors.declaration.rebind", lambda args, kwargs, *_: (args, kwargs), "call"),
    ],
    ids=["field", "actor call"],
)
def test_the_signatures_oracle_catches_a_silent_change(target, fault, reason, monkeypatch):
    monkeypatch.setattr(f"fdn.services.{target}", fault)
    with pytest.raises(Violation, match=reason):
        run_seeds(SIGNATURES, range(6))
