"""A rollback without a number undoes only what its author has meant."""

import pytest

import fdn
from fdn.testing import until, virtual
from tests.unit.fdn.services.config.shop import Shop, ask, started


@virtual
async def test_a_retried_rollback_acts_once():
    async with started(1) as (_, (config,)):
        await config.set(batch=5)
        first, retry = [await config.rollback(why="build 17: failed") for _ in range(2)]
        assert (retry.number, retry.nodes, config.now.batch) == (first.number, ("n1",), 1)
        assert "`fdn config rollback 1`" in retry.notes[0]


@virtual
async def test_a_rollback_undoes_a_release_with_its_retries():
    async with started(1) as (_, (config,)):
        for batch in (2, 5, 5, 5):
            await config.set(batch=batch, why="build 17")
        await config.rollback()
        assert config.now.batch == 2


@virtual
async def test_a_sweep_that_tries_the_current_value_returns_to_it():
    async with started(1) as (_, (config,)):
        await config.set(batch=5)
        for batch in (5, 4):
            await config.set(batch=batch)
            await config.rollback()
        assert config.now.batch == 5


@pytest.mark.parametrize("count", [4, 6])
@virtual
async def test_a_rollback_succeeds_if_retries_fill_the_history(count):
    async with started(1, parts={"config": {"releases_max": 4}}) as (_, (config,)):
        await config.set(batch=2)
        for _ in range(count):
            await config.set(batch=5, why="sync")
        assert "has changed no value" in (await config.rollback()).notes[0]
        assert config.now.batch == 5


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(("wait_s", "why"), [(3601, ""), (0, "another push")])
@virtual
async def test_a_rollback_of_a_release_without_effect_names_the_real_change(wait_s, why):
    async with started(1) as (cluster, (config,)):
        await config.set(batch=5)
        await cluster.advance(wait_s)
        await config.set(batch=5, why=why)
        assert "`fdn config rollback 0`" in (await config.rollback()).notes[0]
        assert config.now.batch == 5


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("ending", ["failure", "rollback"])
@pytest.mark.parametrize("is_release_later", [False, True])
@virtual
async def test_a_rollback_after_a_reverted_trial_spares_the_stable_release(ending, is_release_later):
    async with started() as (cluster, configs):
        await configs[0].set(timeout_s=3)
        (canary,) = (await configs[0].set(batch=5, first=0.3, watch=60)).nodes
        node, config = next(it for it in zip(cluster.nodes, configs, strict=True) if it[0].name != canary)
        if is_release_later:
            await config.set(timeout_s=4)
        before = config.now
        if ending == "failure":
            await cluster[canary].stop()
            await until(lambda: node._config_holder().tree.saved.state.head.trial is None, timeout_s=90)
        else:
            assert [(await cluster[canary].config(Shop).rollback(why="17")).state for _ in range(2)] == ["reverted"] * 2
        with pytest.raises(fdn.Conflict, match="release 2 is already reverted"):
            await ask(node, "rollback")
        await config.set(open=False)
        await config.rollback()
        assert config.now == before


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("reasons", [("", ""), ("the trial", "its base")])
@pytest.mark.parametrize("staging", [{}, {"first": 0.3, "watch": 60}])
@virtual
async def test_a_second_rollback_without_a_number_is_refused(reasons, staging):
    async with started() as (_, (config, *_)):
        await config.set(timeout_s=3)
        await config.set(batch=5, **staging)
        await config.rollback(why=reasons[0])
        with pytest.raises(fdn.Conflict, match=r"nothing has changed; .* run `fdn config rollback \d`"):
            await config.rollback(why=reasons[1])
        assert (config.now.timeout_s, config.now.batch) == (3, 1)


@virtual
async def test_the_healer_undoes_its_own_release_after_a_reverted_trial():
    async with started() as (cluster, (config, *_)):
        await ask(cluster[0], "set", values={"shop.timeout_s": 3}, author="healer")
        await config.set(batch=5, first=0.3, watch=60)
        await config.rollback()
        await ask(cluster[0], "rollback", base=1, author="healer", why="action 1 did not help")
        assert config.now.timeout_s == 2


@pytest.mark.long
@virtual
async def test_a_later_write_does_not_renew_the_refusal_after_a_reverted_trial(monkeypatch):
    monkeypatch.setattr("fdn.services.config.config_rollback._RECENT_S", 10.0)
    async with started() as (cluster, (config, other, _)):
        await config.set(timeout_s=3)
        await config.set(batch=5, first=0.3, watch=60)
        await config.rollback()
        await cluster.advance(11)
        await ask(cluster[0], "learn", path="shop.batch")
        await ask(cluster[0], "learn", path="")
        await other.rollback()
        assert config.now.timeout_s == 2
