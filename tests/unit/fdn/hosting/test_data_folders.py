"""What counts as data in the folder of a stopped node."""

import pytest

import fdn
from fdn.hosting import data_folders
from fdn.testing import Cluster, virtual


@virtual
async def test_only_a_replica_counts_as_data(tmp_path):
    app = fdn.App()

    @app.task(name="job")
    async def job() -> None: ...

    folders = [tmp_path / name for name in ("n1", "n2")]
    async with Cluster(app=app) as cluster:
        first = await cluster.start("n1", data_dir=str(folders[0]))
        await (await first.submit(job)).result()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(fdn.Node, "_has_default_folder", property(lambda _: True, lambda *_: None), raising=False)
            await cluster.start("n2", data_dir=str(folders[1]))
        await cluster.advance(5)
    (folders[0] / "consensus").rename(folders[0] / "log")
    assert all((it / "partitions.db").exists() for it in folders)
    assert [data_folders.holds_data(it) for it in folders] == [True, False]
