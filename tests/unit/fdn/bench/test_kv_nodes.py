"""The roles are tested with `kv`; here is what they are started with."""

from fdn.bench.kv_nodes import settings_of


def test_only_voters_hold_the_log():
    settings = settings_of("tcp://127.0.0.1:0", "", 3, expect=3)
    assert (settings.consensus.voters_target, settings.consensus.learners_target, settings.expect) == (3, 0, 3)
    assert settings.join == ()
