"""Alerting reports what would keep a notification from its receiver."""

from fdn.testing import virtual
from tests.unit.fdn.services.alerts.watching import QUICK, ask, watched
from tools.soaks.webhook import receiving


@virtual
async def test_an_output_that_keeps_failing_is_a_problem_that_the_other_outputs_get():
    with receiving() as manager:
        settings = {"rules": ["deep: depth > 5"], "alertmanager": manager.url, "builtin": ["output_failing"]}
        async with watched(1, **settings) as (cluster, hook):
            node, hook.status = cluster[0], 404
            await ask(node, "test")
            await cluster.advance(40)
            assert not await node.problems.ls()
            node.metrics.gauge("depth").set(9)
            await cluster.advance(40)
            assert "404" in {it.id: it.reason for it in await node.problems.ls()}["output_failing:webhook"]
            assert "output_failing" in str(manager.requests)
            hook.status = 200
            await cluster.advance(5)
            assert [it.kind for it in await node.problems.ls()] == ["deep"]


@virtual
async def test_settings_that_differ_between_candidates_are_named(tmp_path):
    (tmp_path / "rules.toml").write_text('[rules]\ndeep = "depth > 5"\n')
    async with watched(1, rules=["deep: depth > 5"]) as (cluster, hook):
        equal = {"webhook": hook.url, "rules_file": str(tmp_path / "rules.toml"), "memory_bytes_max": 2**40}
        await cluster.start("equal", parts={"alerts": QUICK | equal})
        await cluster.start("bystander", parts={"alerts": {}})
        await cluster.advance(5)
        assert not await cluster[0].problems.ls()
        await cluster.start("other", parts={"alerts": QUICK | {"rules": ["deep: depth > 6"]}})
        await cluster.advance(5)
        found = list(await cluster["bystander"].problems.ls())
        assert [it.id for it in found] == ["alert_settings_differ:rules", "alert_settings_differ:webhook"]
        assert "other" in found[0].sentence
        assert not hook.told()
