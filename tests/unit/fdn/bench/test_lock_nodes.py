from pathlib import Path

import pytest

from fdn.bench.worker import BenchProcess


@pytest.mark.timeout(120)
@pytest.mark.long
def test_a_member_takes_locks_as_ordered(tmp_path: Path) -> None:
    place = {"endpoint": "tcp://127.0.0.1:0", "join": "", "data_dir": str(tmp_path)}
    with (
        BenchProcess("kv-voter", voters=1, **place) as voter,
        BenchProcess("lock-member", join=voter.ready["endpoint"], voters=1) as member,
    ):
        assert member.request("alone", 120.0, seconds=0.05)["locks"] >= 1
        many = member.request("contended", 120.0, seconds=0.05, contenders=4)
        assert many["locks"] >= 4
        assert many["fairness"] == 1.0
        assert member.request("meet", 120.0, times=1, parties=3)["calls"] == 1
