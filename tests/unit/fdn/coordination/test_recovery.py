"""A cluster of three that loses two for good, on a virtual clock, with real data directories."""

from pathlib import Path

import pytest

from fdn.coordination.recovery import Remains, recover_from
from fdn.errors import ConfigError, Conflict
from fdn.testing import Cluster, until, virtual


@virtual
async def _one_of_three(path: Path) -> None:
    async with Cluster(data_dir="") as cluster:
        for name in ("n1", "n2", "n3"):
            await cluster.start(name, data_dir=str(path / name))
        await cluster[0].kv.put("kept", "yes")
        await until(
            lambda: sum(bool(it.standing and it.standing.role) for it in cluster[0].members()) == 3, "three vote"
        )
        await cluster[0].kv.put("kept", "still")
        with pytest.raises(Conflict), Remains([path / "n3"]):
            pass
        for which in range(3):
            cluster.kill(which)
        await cluster.advance(1)
        with Remains([path / "n1", path / "n3"]) as remains:
            assert remains.best is None
            assert "are a majority" in remains.why_none
        with Remains([path / "n3"]) as remains:
            assert remains.best is not None
            former = remains.best.identity.cluster_id
            assert recover_from(remains.best) != former
            assert [row["chosen"] for row in remains.survey()] == [True]
        survivor = await cluster.start("n3", join=())
        row = await survivor.kv.get("kept")
        assert row is not None
        assert row.value == b"still"
        with pytest.raises(ConfigError, match="do not merge"):  # what comes back of the dead is another cluster's
            await cluster.start("n1")


def test_one_of_three_is_left(tmp_path: Path) -> None:
    _one_of_three(tmp_path)


def test_what_is_no_data_directory(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="not the data directory"), Remains([tmp_path]):
        pass
