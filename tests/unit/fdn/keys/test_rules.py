import itertools

import pytest

from fdn.keys.rules import DEFAULTS, Rule, Rules, prefix_pattern


@pytest.mark.parametrize(
    ("what", "asked", "covers", "touches"),
    [
        ("billing.charge", "billing.charge", True, True),
        ("billing.charge", "billing.refund", False, False),
        ("billing.*", "billing.charge", True, True),
        ("billing.*", "billing", False, False),
        ("billing.*", "billing.eu.charge", False, False),
        ("billing.>", "billing.eu.charge", True, True),
        ("billing.>", "billing", False, False),
        (">", "billing", True, True),
        # What is asked for may be a pattern itself: all of it has to be allowed, and none of it denied.
        ("billing.charge", "billing.*", False, True),
        ("billing.*", "billing.*", True, True),
        ("billing.*", "billing.>", False, True),
        ("billing.*.a", "billing.>", False, True),
        ("billing.>", "billing.>", True, True),
        ("billing.>", "*.charge", False, True),
        ("billing.>", ">", False, True),
        ("*.eu", "billing.*", False, True),
        ("billing.eu", "billing.*.now", False, False),
    ],
)
def test_a_rule_covers_or_touches_matching_patterns(what: str, asked: str, covers: bool, touches: bool):
    rule = Rule("allow", "shop", "subscribe", what)
    assert (rule.covers("subscribe", asked), rule.overlaps("subscribe", asked)) == (covers, touches)
    assert not rule.covers("publish", asked)
    assert not rule.overlaps("publish", asked)


def test_patterns_against_all_that_they_stand_for():
    """The slow, obvious twin: every subject of up to three parts out of two words."""
    words = ("a", "b")
    subjects = [".".join(parts) for length in (1, 2, 3) for parts in itertools.product(words, repeat=length)]
    patterns = [
        ".".join(parts)
        for length in (1, 2, 3)
        for parts in itertools.product((*words, "*", ">"), repeat=length)
        if ">" not in parts[:-1]
    ]
    meant = {
        pattern: {subject for subject in subjects if Rule("allow", "x", "publish", pattern).covers("publish", subject)}
        for pattern in patterns
    }
    assert meant["a.*"] == {"a.a", "a.b"}
    assert meant[">"] == set(subjects)
    for rule, asked in itertools.product(patterns, repeat=2):
        if len(asked.split(".")) == 3 and asked.endswith(">"):
            continue  # stands for more than there are subjects here
        spoken = Rule("allow", "x", "publish", rule)
        if spoken.covers("publish", asked):
            assert meant[asked] <= meant[rule], (rule, asked)
        assert spoken.overlaps("publish", asked) == bool(meant[asked] & meant[rule]), (rule, asked)


def test_keys_and_locks_have_slashes():
    assert Rule("allow", "shop", "read", "config/*").covers("read", "config/a.b")
    assert not Rule("allow", "shop", "read", "config/*").covers("read", "config/a/b")
    assert Rule("allow", "shop", "hold", "lock/>").covers("hold", "lock/nightly")


@pytest.mark.parametrize(
    ("prefix", "pattern"), [("", ">"), ("conf", ">"), ("config/", "config/>"), ("config/sh", "config/>")]
)
def test_a_prefix_is_as_wide_as_what_it_may_find(prefix: str, pattern: str):
    assert prefix_pattern(prefix) == pattern


def test_a_deny_beats_every_allow_and_the_house_has_the_last_word():
    allow, deny = Rule("allow", "@client", "call", ">"), Rule("deny", "shop", "call", "billing.refund")
    for rules in (Rules([allow, deny]), Rules([deny, allow])):
        assert rules.deciding_rule("client", "shop", "call", "billing.charge") == allow
        assert rules.deciding_rule("client", "shop", "call", "billing.refund") == deny
        assert rules.deciding_rule("client", "other", "call", "billing.refund") == allow
        assert rules.deciding_rule("client", "shop", "publish", "news") == DEFAULTS["client"]
        assert rules.deciding_rule("node", "n1", "call", "billing.refund") == DEFAULTS["node"]
    everything = Rule("allow", "ops", "all", ">")
    assert Rules([everything]).deciding_rule("client", "ops", "admin", "topology.set") == everything


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("permit shop call a", "expected allow or deny"),
        ("allow shop call", "expected allow or deny"),
        ("allow shop! call a", "'shop!' is not a valid WHO"),
        ("allow @king call a", "'@king' is not a valid WHO"),
        ("allow shop eat a", "'eat' is not a valid ACT"),
        ("allow shop all a", "expected > after it"),
        ("allow shop call a.>.b", "> must come last"),
        ("allow shop read a\nnode x", "is not a pattern"),
        ("allow shop read " + "a" * 1025, "is not a pattern"),
    ],
)
def test_an_invalid_rule_line_is_refused_with_the_reason(line: str, why: str):
    with pytest.raises(ValueError, match=why):
        Rule.parse(line)


def test_text_there_and_back():
    rule = Rule.parse("  deny   @node admin topology.set ")
    assert rule == Rule("deny", "@node", "admin", "topology.set")
    assert Rule.parse(str(rule)) == rule
    assert Rule.parse("allow shop read two words").what == "two words"
