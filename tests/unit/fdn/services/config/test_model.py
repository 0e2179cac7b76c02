from fdn.services.config.layers import override_layers
from fdn.services.config.model import (
    Authorship,
    ConfigHead,
    ConfigOverride,
    ConfigState,
    ConfigTrial,
    end_trial,
    next_release,
)


def test_a_promoted_trial_keeps_the_releases_made_meanwhile():
    tried = next_release(ConfigHead(), {"s.a": 1}, Authorship())
    later = next_release(ConfigHead(last=1), {"s.b": 2}, Authorship())
    head = ConfigHead(last=2, stable=later, trial=ConfigTrial(tried, {}, (), 1))
    kept = end_trial(head, True, "")[0].stable
    assert (kept.number, sorted(kept.values)) == (3, ["s.a", "s.b"])
    assert end_trial(head, False, "")[0].stable == later


def test_a_merge_keeps_the_newer_head():
    older, newer = ConfigState(ConfigHead(version=1)), ConfigState(ConfigHead(version=2))
    assert older.merged_with(newer, 0).head == newer.merged_with(older, 0).head == newer.head


def test_an_override_ends_at_its_time():
    state = ConfigState(overrides={"one": ConfigOverride("s.a", 1, ("n1",), Authorship(), ends_at=60)})
    assert [[*override_layers(state, "n1", wall)] for wall in (59, 60)] == [["s.a"], []]
