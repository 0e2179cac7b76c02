"""Which earlier values the healer may restore, after each order of an operator's changes."""

import datetime
import itertools

import pytest
from msgspec import UNSET

import fdn
from fdn.services.config.model import HEALER
from fdn.testing import Cluster, virtual


class Till(fdn.Config):
    cents: int = 1000
    is_new: bool = False
    wait: datetime.timedelta = datetime.timedelta(seconds=1)
    host: str | None = "old"
    blocked: tuple[int, ...] = ()
    limits: dict[str, int] | None = None
    token: fdn.Secret = fdn.Secret("first")


async def play(cluster, script):
    """Make one change for each word of `script`, and return the healer's handle."""
    config, *_ = [node.config(Till) for node in cluster.nodes]
    await config.history()  # loads the part
    take_back = cluster[0]._parts.get("config").take_back
    for word in script.split():
        verb, _, rest = word.rpartition(":")
        value, _, node = rest.partition("@")
        if verb == "back":
            await config.rollback(int(value) if value else None)
        elif verb == "unset":
            await config.set(unset=["cents"], node=node or None)
        elif verb == "stage":
            await config.set(cents=value, first=0.5)
        elif verb == "healer":  # as a healer of 0.3.0 does
            await cluster[0].ask("n1", "fdn.config.set", {"values": {"till.cents": value}, "author": HEALER})
        elif verb == "try":
            await take_back.run(await take_back.history(), [int(value)], (), base=int(value), why="", lease_s=60)
        else:
            await config.set(dict(zip((verb or "cents").split("+"), value.split("+"), strict=True)), node=node or None)
    return take_back


@pytest.mark.long(keep_one_in=11)
@pytest.mark.parametrize(
    ("script", "restorable"),
    [
        ("10 20", {10, UNSET}),
        ("10 back:", set()),
        ("10 unset:", set()),
        ("10 1000", set()),
        ("900 10 900", set()),
        ("10 20 back:0", set()),
        ("10 back: 20", {UNSET}),
        ("10 1000 20 30", {20, 1000}),
        ("800 1000 10 800", set()),
        ("10 back: 10 20", {10}),  # the operator has set it again
        ("10 20 stage:10 back:", set()),
        ("10 20 stage:30 back:", {10, UNSET}),
        ("10 20 try:2 back:2", set()),
        ("10 20 try:2 back:", set()),
        ("10 1000@n2", {UNSET}),  # only the cluster's key can go
        ("10@n2 unset:@n2", set()),
        ("10 back: healer:10 20", set()),
        ("is_new:on is_new:off", set()),
        ("is_new:on is_new:off is_new:on", {False, True, UNSET}),  # a new attempt revokes nothing
        pytest.param(f"900 10 {'is_new:on ' * 60} 900", set(), id="a long history"),
    ],
)
@virtual
async def test_no_choice_of_releases_restores_a_revoked_value(script, restorable):
    async with Cluster(2) as cluster:
        history = await (await play(cluster, script)).history()
    numbers = [it.number for it in history.stable[:5]]
    choices = [history.values_without(it) for count in range(6) for it in itertools.combinations(numbers, count)]
    assert {value for it in choices for value in it.values()} == restorable
    assert not any("till.cents@n2" in it for it in choices)


@virtual
async def test_a_trial_that_is_aborted_before_the_first_switch_ends_the_experiment():
    async with Cluster(2) as cluster:
        take_back = await play(cluster, "10 20")
        history = await take_back.history()
        await play(cluster, "stage:10 back:")
        with pytest.raises(fdn.Conflict, match="an operator has changed"):
            await take_back.run(history, [2], (), base=2, why="", lease_s=60)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(
    ("script", "kind", "command"),
    [
        ("20 cents+is_new+wait:10+on+5s", "numbers", "rollback 1"),
        ("host:a cents+host:10+a", "numbers", "rollback 1"),
        ("20 host:null", "text", "rollback 1"),
        ("20 cents+host:10+new is_new:on", "text", "set till.cents=20 && fdn config unset till.host"),
        ("host:a;b@n1 host:c@n1 20", "text", "set 'till.host=a;b' --node n1"),
        ("host:db?password=hunter2 host:c 20", "text", "set till.host=-"),
        ("blocked:1,2 blocked:3 20", "text", "set 'till.blocked=[1,2]'"),
        ("20 limits:{}", "text", "rollback 1"),
        ("10 cents+host:1000+new", "text", "unset till.host"),  # a rollback would restore the revoked price
        ("20 token:second", "secret", "rollback 1"),
        ("token:second token:third 20", "secret", "set till.token=-"),
    ],
)
@virtual
async def test_the_kind_of_release_2_and_the_command_that_takes_it_back(script, kind, command):
    async with Cluster(1) as cluster:
        history = await (await play(cluster, script)).history()
    release = history.stable[-2]
    assert history.changes_only_numbers(release) == (kind == "numbers")
    assert history.changes_secret(release) == (kind == "secret")
    assert history.command_without(release) == f"fdn config {command}"


@virtual
async def test_a_value_that_an_operator_has_repeated_is_not_taken_back():
    async with Cluster(1) as cluster:
        history = await (await play(cluster, "10 20 20")).history()
    assert history.values_without([2, 3]) == {}


@virtual
async def test_the_healers_trial_yields_to_an_operator():
    async with Cluster(2) as cluster:
        await play(cluster, "10 20 try:2 30")
        assert [node.config(Till).now.cents for node in cluster.nodes] == [30, 30]


@virtual
async def test_the_end_of_an_experiment_keeps_no_value_of_its_trial():
    async with Cluster(2) as cluster:
        take_back = await play(cluster, "10 20 try:2")
        await take_back.end("unproven")
        await cluster.advance(1)
        assert [node.config(Till).now.cents for node in cluster.nodes] == [20, 20]
