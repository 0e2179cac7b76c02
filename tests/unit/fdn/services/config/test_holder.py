from fdn.testing import virtual
from tests.unit.fdn.services.config.shop import Shop, ask, started


@virtual
async def test_nodes_that_start_without_a_majority_run_the_last_release():
    async with started() as (cluster, _):
        await ask(cluster[0], "set", values={"shop.batch": 3, "shop.key": "hush", "fdn.calls.timeout_s": "7s"})
        assert "restart" in (await ask(cluster[0], "drift"))["drift"][0]["reason"]
        for number in range(3):
            cluster.kill(number)
        restarted = await cluster.start(2)
        assert restarted.settings.calls.timeout_s == 7
        for node in (restarted, await cluster.start("new")):
            assert (node.config(Shop).now.batch, node.config(Shop).now.key.reveal()) == (3, "hush")


@virtual
async def test_a_damaged_or_unwritable_file_is_reported(tmp_path, caplog):
    (tmp_path / "config.json").write_text("{")
    (tmp_path / "config.new").mkdir()
    async with started(1, data_dir=str(tmp_path)) as (_, (config,)):
        assert "cannot be read" in caplog.text
        assert "cannot store" in (await config.set(batch=2)).notes[0]
        assert config.now.batch == 2
