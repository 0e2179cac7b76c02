import types

import pytest

import fdn
from fdn.cli.node_launcher import _check_config_on_sighup
from fdn.services.config.schema import ConfigSchema
from fdn.testing import virtual
from tests.unit.fdn.services.config.shop import Shop, ask, started


@virtual
async def test_explain_ten_keys_from_five_layers(tmp_path, monkeypatch):
    (tmp_path / "a.toml").write_text('[config.shop]\nmode = "fast"\ncache_bytes = "2KiB"\nbatch = 2')
    for name, value in {"OPEN": "no", "DB__POOL": "5", "BATCH": "3"}.items():
        monkeypatch.setenv(f"FDN_CONFIG__SHOP__{name}", value)
    async with started(1, parts={"config": {"values_file": tmp_path / "a.toml"}}) as (_, (config,)):
        await config.set(timeout_s=3, share=0.5, batch=4)
        await config.set(batch=5, banner="hi", node="n1", why="a test")
        layers = {
            "default": {"ports": [], "db.limit": 10},
            "file": {"mode": "fast", "cache_bytes": 2048},
            "environment": {"open": False, "db.pool": 5},
            "cluster": {"timeout_s": 3, "share": 0.5},
            "node": {"banner": "hi", "batch": 5},
        }
        for layer, values in layers.items():
            for path, value in values.items():
                row = await config.explain(path)
                assert (row["layer"], row["value"]) == (layer, value)
        assert (row["release"], row["author"], row["why"]) == (2, "n1", "a test")
        assert [(it["layer"], it["value"]) for it in row["below"]] == [*zip(layers, range(1, 5), strict=False)][::-1]


@virtual
async def test_drift_is_named_and_mended_and_unread_paths_are_listed(tmp_path):
    (file := tmp_path / "a.toml").write_text("[config.shop]\nbatch = 2\nopen = false")
    async with started(2) as (cluster, (one, _)):
        odd = (await cluster.start("odd", parts={"config": {"values_file": file}})).config(Shop)
        file.write_text("[config.shop]\nbatch = 2")
        await cluster.advance(2)
        assert len({it["digest"] for it in (await ask(cluster[0], "status"))["nodes"]}) == 2
        assert one.now.mode
        report = await ask(cluster[0], "drift", unread_s=1)
        assert [(it["node"], it["path"]) for it in report["drift"]] == [("odd", "shop.batch"), ("odd", "shop.open")]
        assert ConfigSchema(Shop).fields.keys() - {it["path"] for it in report["unread"]} == {"shop.mode"}
        assert (await ask(cluster[0], "fix"))["drift"] == []
        assert odd.now == one.now
        assert [it.path for it in await one.diff(0)] == ["shop.batch"]


@pytest.mark.long
@virtual
async def test_old_values_of_a_field_that_became_a_secret_are_masked():
    class Upgraded(fdn.Config, name="shop"):
        banner: fdn.Secret

    async with started() as (cluster, (one, _, cut)):
        cluster.partition([2])
        await cluster.advance(10)
        await one.set(banner="hush 1")
        await cut.set(banner="hush 2")
        cluster.heal()
        await fdn.testing.until(lambda: one.now.banner == "hush 2")
        config = (await cluster.start("new")).config(Upgraded)
        removal, history = await config.set(unset="banner"), await config.history()
        assert (removal.changes[0].before, history[1].conflicts[0].ours) == ("***", "***")
        assert "hush" not in str(history)


@pytest.mark.parametrize(
    ("text", "path", "advice"),
    [
        ("[shop]\nopen = false", "shop", "write [config.shop]"),
        ("shop.open = false", "shop", "write [config.shop]"),
        ("[config.shop]\nopenn = false", "shop.openn", "did you mean shop.open?"),
    ],
)
@virtual
async def test_a_value_of_the_file_that_has_no_effect_is_named(tmp_path, caplog, text, path, advice):
    (file := tmp_path / "a.toml").write_text(text)
    async with started(1, parts={"config": {"values_file": file}}) as (cluster, _):
        (row,) = (await ask(cluster[0], "drift"))["unread"]
    assert (row["path"], advice in row["reason"], advice in caplog.text) == (path, True, True)


@virtual
async def test_sighup_names_the_edited_values(tmp_path):
    (file := tmp_path / "a.toml").write_text("")
    async with started(1, parts={"config": {"values_file": file}}) as (cluster, _):
        loaded = types.SimpleNamespace(settings=cluster[0].settings)
        for value, said in (("1", "valid and unchanged"), ("2", "a restart: shop.batch"), ('"many"', "is invalid")):
            file.write_text(f"[config.shop]\nbatch = {value}")
            assert said in _check_config_on_sighup(lambda: loaded, loaded.settings, cluster[0])
