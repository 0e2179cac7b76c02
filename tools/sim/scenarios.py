"""The scenarios that `python3 -m tools sim` knows by name."""

from collections.abc import Mapping
from typing import Final

from tools.sim import eventual_scenarios, line_scenarios, raft_scenarios, register_scenarios, swim_scenarios
from tools.sim.cancel_scenario import CANCELS
from tools.sim.program_scenario import PROGRAMS
from tools.sim.replay_scenario import REPLAY
from tools.sim.report import Scenario
from tools.sim.retry_scenario import RETRIES
from tools.sim.signature_scenario import SIGNATURES

__all__ = ("SCENARIOS",)

SCENARIOS: Final[Mapping[str, Scenario]] = {
    scenario.name: scenario
    for scenario in (
        *swim_scenarios.SCENARIOS,
        *raft_scenarios.SCENARIOS,
        *line_scenarios.SCENARIOS,
        *register_scenarios.SCENARIOS,
        *eventual_scenarios.SCENARIOS,
        PROGRAMS,
        RETRIES,
        REPLAY,
        SIGNATURES,
        CANCELS,
    )
}
