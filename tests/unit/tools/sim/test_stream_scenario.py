import pytest

from fdn.services.log.replication import StreamCopy
from tools.sim import stream_scenario
from tools.sim.report import run, run_seeds
from tools.sim.stream_scenario import STREAMS


@pytest.mark.long
def test_a_stream_survives_every_kind_of_fault_and_a_seed_replays():
    runs = run_seeds(STREAMS, range(8))
    assert all(any(each.figures[name] for each in runs) for name in runs[0].figures)
    assert run(STREAMS, 0).digest == runs[0].digest


def test_a_leader_with_the_shortest_sealed_log_is_found_out(monkeypatch):
    class Shortest(StreamCopy):
        def _longest_sealed(self):
            return super()._longest_sealed() and min(self._seals.values(), key=lambda it: it.end)

    monkeypatch.setattr(stream_scenario, "StreamCopy", Shortest)
    failures = (run(STREAMS, seed, shrink_runs_max=0).failure for seed in range(30))
    assert any(failure and "committed batch" in failure.reason for failure in failures)
