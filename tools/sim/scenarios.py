"""The scenarios and studies that `python3 -m tools sim` knows by name."""

from collections.abc import Mapping
from typing import Final

from tools.sim import eventual_scenarios, line_scenarios, raft_scenarios, register_scenarios, swim_scenarios
from tools.sim.cancel_scenario import CANCELS
from tools.sim.crowd_study import CROWD
from tools.sim.cut_study import CUTS
from tools.sim.hyparview_study import HYPARVIEW
from tools.sim.overhead_study import OVERHEAD
from tools.sim.partition_study import PARTITION
from tools.sim.plumtree_study import PLUMTREE
from tools.sim.program_scenario import PROGRAMS
from tools.sim.raft_deaths import RAFT_DEATHS
from tools.sim.replay_scenario import REPLAY
from tools.sim.report import Scenario
from tools.sim.retry_scenario import RETRIES
from tools.sim.signature_scenario import SIGNATURES
from tools.sim.sites_study import SITES
from tools.sim.study import Study
from tools.sim.swim_study import SWIM

__all__ = ("SCENARIOS", "STUDIES")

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

STUDIES: Final[Mapping[str, Study]] = {
    study.name: study for study in (HYPARVIEW, PLUMTREE, SWIM, PARTITION, CUTS, OVERHEAD, SITES, RAFT_DEATHS, CROWD)
}
