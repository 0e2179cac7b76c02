from tools.sim.report import run_seeds
from tools.sim.retry_scenario import RETRIES


def test_retried_pipelines_have_their_effects_in_order():
    runs = run_seeds(RETRIES, [0, 1])
    assert [it.failure for it in runs] == [None, None]
    assert all(it.figures["retried"] for it in runs)
    assert any(it.figures["refused"] for it in runs)
