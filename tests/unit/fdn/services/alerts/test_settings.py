import pytest

from fdn.errors import ConfigError
from fdn.settings.config_file import load


def section(**given):
    return load(env={f"FDN_ALERTS__{key.upper()}": it for key, it in given.items()}, files=[]).settings.section(
        "alerts"
    )


def test_an_output_makes_a_notifier_unless_that_is_refused():
    cases = {"objective": "0.9"}, {"command": "x"}, {"notify": "always"}, {"command": "x", "notify": "never"}
    assert [section(**each).may_notify for each in cases] == [False, True, True, False]


def test_an_unknown_builtin_is_refused():
    with pytest.raises(ConfigError, match="node_dead"):
        section(builtin="consensus,node_dead")


def test_the_default_alerts_for_every_kind_that_is_not_quiet():
    kinds = ("node_gone", "lock_held", "crash_loop")
    assert [section(quiet="lock_held").alerts_for(kind, "warning") for kind in kinds] == [True, False, True]
    assert [section(builtin="crash_loop").alerts_for(kind, "warning") for kind in kinds] == [False, False, True]


def test_a_partition_alerts_only_if_a_setting_names_it():
    sections = section(), section(quiet="partition"), section(builtin="partition"), section(notices="partition")
    assert [it.alerts_for("partition", "critical") for it in sections] == [False, False, True, True]
