import json
from pathlib import Path

import pytest

from fdn.bench import etcd
from fdn.bench.lock import LockPlan, measure_lock


@pytest.mark.long
@pytest.mark.timeout(240)
@pytest.mark.slow
def test_a_cluster_of_one_is_measured(tmp_path: Path) -> None:
    said: list[str] = []
    plan = LockPlan(
        voters=1,
        contenders=3,
        parties=(2,),
        ttl_s=1.0,
        duration_s=0.3,
        folder=tmp_path,
        say=lambda text: said.append(text),
    )
    result = measure_lock(plan)
    assert json.dumps(result)  # as the command prints it
    assert result["locks_per_s"] > 0
    assert result["contended"]["fairness"] == 1.0
    assert set(result["barriers"]) == {"2"}
    assert result["after_death_s"] > 0
    assert said[-1] == "a holder is killed"
    assert (result["p50_to_etcd"] is None) == (result["etcd"] is None)
    if etcd.skip_reason():
        assert result["etcd"] is None
        assert result["skipped"]
    else:
        assert result["etcd"]["locks_per_s"] > 0
        assert result["etcd"]["contended"]["contenders"] == 3
