from fdn.services.config.model import (
    Authorship,
    ConfigHead,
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
