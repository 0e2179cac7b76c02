import pytest

from fdn.coordination.founding.rule import BootstrapRule, obstacle_to_bootstrap
from fdn.runtime.membership.view import Member, Standing
from fdn.settings import ConsensusSettings, DiscoverySettings, Settings

SEED = {"bind": "127.0.0.1:7400+", "join": ("127.0.0.1:7400",)}
HOST = {"bind": "192.0.2.1:7400", "join": ("192.0.2.1:7400",), "insecure": True}


@pytest.mark.parametrize(
    ("settings", "is_own", "may"),
    [
        ({}, False, True),
        (SEED, True, True),
        (SEED, False, False),
        (HOST, True, False),
        (HOST | {"data_dir": "d"}, True, True),
        (SEED | {"expect": 3}, True, False),
        (SEED | {"consensus": ConsensusSettings(witness=True)}, True, False),
        (SEED | {"discovery": DiscoverySettings(sources=("dns://localhost:7400",))}, True, False),
    ],
)
def test_which_settings_allow_bootstrap(settings, is_own, may):
    assert (not obstacle_to_bootstrap(Settings(**settings), is_own)) == may


@pytest.mark.parametrize(
    ("cluster_id", "other", "joiners", "now", "reason"),
    [
        ("", Standing(), {"a": 7}, 4.0, "opening its log"),
        ("", Standing(), {}, 3.9, "waits 4 s"),
        ("", None, {}, 9.0, "waits 4 s"),
        ("", Standing(), {"frozen": 7}, 999.0, "process 7 on this host"),
        ("", Standing(expect=3), {}, 9.0, "with `expect` found it: a"),
        ("", Standing(founds=True), {}, 9.0, "a founds it"),
        ("abc", Standing(), {}, 9.0, "log of cluster abc"),
    ],
)
def test_when_a_seed_bootstraps(cluster_id, other, joiners, now, reason):
    members = {
        node: Member(node, node, "alive", (1, 0), {}, {}, reachable=True, raft_status=standing)
        for node, standing in (("me", Standing(founds=True)), ("a", other))
    }
    rule = BootstrapRule("me", Settings(**SEED), 0.0)
    rule.observe(members)
    decision = rule.decide(cluster_id, members, joiners, now)
    assert reason in decision.reason
    assert decision.voters == (("me",) if reason == "opening its log" else ())
