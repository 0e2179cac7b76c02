"""The deterministic simulator: cores and whole programs on a virtual clock, with injected faults.

One seed decides all randomness, so a failed run can be replayed exactly. Start with `tools.sim.simulation` and
`tools.sim.process`; `tools.sim.scenarios` holds what `python3 -m tools sim` plays.
"""

from fdn.testing.trials import shrink
from tools.sim.clock import Clock
from tools.sim.disk import Disk, DiskConditions, DiskOutcome, Journal
from tools.sim.faults import KINDS, BadDisk, BadPath, ClockFault, Crash, Cut, Fault, Pause, plan, unleash
from tools.sim.history import History, Operation, Outcome, from_json_lines
from tools.sim.latency import Fixed, Latency, LogNormal, Uniform
from tools.sim.linearizability import Model, Register, Verdict, check
from tools.sim.network import DialOutcome, Network, NetworkStats, Path, Rule
from tools.sim.process import Core, CoreProgram, Process, Program
from tools.sim.report import Failure, Figures, Run, Scenario, Violation, run, run_seeds
from tools.sim.simulation import Simulation
from tools.sim.world import World

__all__ = (
    "KINDS",
    "BadDisk",
    "BadPath",
    "Clock",
    "ClockFault",
    "Core",
    "CoreProgram",
    "Crash",
    "Cut",
    "DialOutcome",
    "Disk",
    "DiskConditions",
    "DiskOutcome",
    "Failure",
    "Fault",
    "Figures",
    "Fixed",
    "History",
    "Journal",
    "Latency",
    "LogNormal",
    "Model",
    "Network",
    "NetworkStats",
    "Operation",
    "Outcome",
    "Path",
    "Pause",
    "Process",
    "Program",
    "Register",
    "Rule",
    "Run",
    "Scenario",
    "Simulation",
    "Uniform",
    "Verdict",
    "Violation",
    "World",
    "check",
    "from_json_lines",
    "plan",
    "run",
    "run_seeds",
    "shrink",
    "unleash",
)
