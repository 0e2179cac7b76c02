"""Rules take effect on running nodes and their clients, and a refusal names its cause."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.keys.rules import Rule
from fdn.testing import Cluster, until, virtual
from tests.integration.node.keyed import Keys

_SPREAD_S = 3.0  # virtual seconds in which all nodes read a changed file, and gossip the result


@pytest.fixture
def keys(tmp_path):
    return Keys(tmp_path / "keys")


@contextlib.asynccontextmanager
async def two_nodes(keys, first=(), second=()):
    async with Cluster(0) as cluster:
        await cluster.start("n1", *first, key_file=keys.of("n1"), data_dir=str(keys.path.parent / "n1"))
        await cluster.start("n2", *second, key_file=keys.of("n2"), stateless=True)
        await asyncio.sleep(_SPREAD_S)
        yield cluster


async def set_rule(keys, line, *, remove=False):
    keys.set_rule(Rule.parse(line), remove=remove)
    await asyncio.sleep(_SPREAD_S)


async def denials(node):
    return [it for it in await node._kernel.problems("data") if it.kind == "node_denied"]


@virtual
async def test_a_narrow_deny_withholds_only_its_subjects_from_a_wide_subscription(keys, caplog):
    keys.set_rule(Rule.parse("allow shop all >"))
    async with two_nodes(keys) as cluster:
        own, of_client = [], []
        await cluster[1].subscribe("ev.>", own.append)
        await cluster.client(cluster[1], key_file=keys.of("shop")).subscribe("ev.>", of_client.append)
        await set_rule(keys, "deny n2 subscribe ev.payroll")
        for node in (cluster[0], cluster[1]):
            for subject in ("ev.payroll", "ev.web"):
                await node.publish(subject, subject)
        await asyncio.sleep(1)
        assert own == [it.payload for it in of_client] == ["ev.web"] * 2
        [problem] = await denials(cluster[1])
        assert "may not subscribe 'ev.>'" in problem.sentence
        assert "may not subscribe 'ev.>'" in caplog.text


@pytest.mark.parametrize("rule", ["deny shop publish ev.payroll.*", "deny n2 publish ev.payroll.*"])
@virtual
async def test_a_denied_subject_inside_a_burst_costs_only_its_own_events(keys, rule):
    for line in ("allow shop all >", rule):
        keys.set_rule(Rule.parse(line))
    async with two_nodes(keys) as cluster:
        seen, client = [], cluster.client(cluster[1], key_file=keys.of("shop"))
        await cluster[0].subscribe("ev.>", seen.append)
        for burst in range(2):  # the second burst finds open links
            for number in range(100 * burst, 100 * burst + 100):
                await client.publish(f"ev.{'payroll' if number % 10 == 5 else 'web'}.{number}", number)
            await asyncio.sleep(1)
        assert seen == [it for it in range(200) if it % 10 != 5]
        with pytest.raises(fdn.Denied, match=r"ev\.payroll"):
            await client.flush()


@virtual
async def test_a_running_node_suspends_a_service_while_a_rule_denies_it(keys):
    app, casts = fdn.App(), []
    app.service("math", labels={"zone": "a"})(lambda x: casts.append(x))
    async with two_nodes(keys, second=[app]) as cluster:
        await set_rule(keys, "deny n2 serve math")
        for node in (cluster[0], cluster[1]):
            for target in ("math", "math@n2"):
                with pytest.raises(fdn.Error):
                    await node.call(target, 1, timeout=2)
                with contextlib.suppress(fdn.Error):
                    await node.cast(target, 1)
        with pytest.raises(fdn.Error):
            await cluster.client(cluster[1], key_file=keys.of("shop")).call("math", 1, timeout=2)
        assert casts == []
        [problem] = await denials(cluster[1])
        assert "deny n2 serve math" in problem.sentence
        await set_rule(keys, "deny n2 serve math", remove=True)
        await cluster[0].call("math", 2)
        assert (casts, await denials(cluster[1])) == ([2], [])
        await set_rule(keys, "deny n2 serve math")
        await cluster[1].withdraw("math")
        assert await denials(cluster[1]) == []


@virtual
async def test_a_clients_service_ends_when_its_node_may_not_serve_it(keys):
    keys.set_rule(Rule.parse("allow shop serve math"))
    async with two_nodes(keys) as cluster:
        await cluster.client(cluster[1], key_file=keys.of("shop")).serve("math", lambda: 1)
        await set_rule(keys, "deny n2 serve math")
        with pytest.raises(fdn.NotFound):
            await cluster[0].call("math", timeout=2)


@pytest.mark.parametrize("is_saved", [True, False])
@virtual
async def test_actors_leave_and_avoid_a_node_that_may_not_serve_them(keys, is_saved):
    class Unsaved:
        async def where(self, node: fdn.Node) -> str:
            return node.name

    class Saved(Unsaved):
        state: int

    app = fdn.App()
    app.actor("cart")(Saved if is_saved else Unsaved)
    async with two_nodes(keys, [app], [app]) as cluster:

        async def holders(count):
            return {await cluster[key % 2].actor("cart", str(key)).where() for key in range(count)}

        assert await holders(20) == {"n1", "n2"}
        await set_rule(keys, "deny n2 serve cart")
        assert await holders(40) == {"n1"}


@pytest.mark.parametrize("delay_s", [0.0, 30.0])
@virtual
async def test_a_worker_gets_no_task_once_a_rule_denies_it(keys, delay_s):
    app = fdn.App()

    @app.task(name="job")
    async def job(seconds: float) -> None:
        await asyncio.sleep(seconds)

    async with two_nodes(keys, second=[app]) as cluster:
        await (await cluster[0].submit("job", 0)).result()
        await cluster[0].submit("job", 100)
        await asyncio.sleep(delay_s)
        keys.set_rule(Rule.parse("deny n2 serve fdn.task.job"))
        await until(lambda: not cluster[0]._kernel.allows(cluster[1].id, "serve", "fdn.task.job"))
        run = await cluster[0].submit("job", 0)
        await asyncio.sleep(_SPREAD_S)
        assert await run.status() == "waiting"


@virtual
async def test_a_client_hears_that_the_rules_of_its_node_stop_its_message(keys):
    for line in ("allow shop all >", "deny n2 publish pay.>", "deny n2 call math"):
        keys.set_rule(Rule.parse(line))
    app, local = fdn.App(), []
    app.service("math")(lambda x: x)
    async with two_nodes(keys, [app]) as cluster:
        client = cluster.client(cluster[1], key_file=keys.of("shop"))
        await client.publish("pay.x", 1)  # it has no subscriber, so nothing is lost
        await client.flush()
        await cluster[0].subscribe("pay.>", lambda _: None)
        for send, name in ((client.publish, "pay.x"), (client.cast, "math")):
            await send(name, 1)
            await asyncio.sleep(1)
            with pytest.raises(fdn.Denied, match="the rule is `deny n2"):
                await client.flush()
        await cluster[1].subscribe("pay.>", local.append)
        await client.publish("pay.x", 2)
        await client.flush()
        await until(lambda: local == [2])


@virtual
async def test_a_key_without_a_session_is_told_the_permission_that_it_lacks(keys):
    async with Cluster(1, key_file=keys.of("n1")) as cluster:
        client = cluster.client(key_file=keys.of("shop"))
        for attempt, lacking in (
            (lambda: client.kv.put("t/x", "1"), "write 't/x'"),
            (client.lock("nightly").acquire, "hold 'lock/nightly'"),
            (lambda: client.queue("jobs").put("1"), "hold 'queue/jobs'"),
        ):
            with pytest.raises(fdn.Denied, match=f"may not {lacking}") as caught:
                await attempt()
            assert f"allow shop {lacking}" in caught.value.hint
        with pytest.raises(fdn.Denied) as caught:
            await client.call("fdn.session.open", {}, channel="coordination")
        assert "allow shop hold '>'" not in caught.value.hint


@virtual
async def test_a_schedule_with_its_documented_permission_logs_no_refusal(keys, caplog):
    keys.set_rule(Rule.parse("allow shop call fdn.task.job"))
    async with Cluster(1, key_file=keys.of("n1")) as cluster:
        client = cluster.client(key_file=keys.of("shop"))
        await client.tasks.schedule("job", [1], id="x", cron="@daily")
        assert "may not" not in caplog.text
        for name in ("job", "other"):
            with pytest.raises(fdn.Denied):
                await client.tasks.counts(name)
        assert "may not read 'fdn.task/other'" in caplog.text
