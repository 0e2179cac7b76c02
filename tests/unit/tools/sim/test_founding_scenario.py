import json

from fdn.coordination.founding.rule import FoundingRule
from tools.sim.command import play


def test_no_deployment_gets_two_groups(capsys):
    assert play(["founding", "--seeds", "16", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["two_groups"] == 0


def test_a_rule_that_only_waits_is_caught(capsys, monkeypatch):
    decide = FoundingRule.decide
    monkeypatch.setattr(FoundingRule, "decide", lambda rule, own, view, _, *rest: decide(rule, own, view, {}, *rest))
    assert play(["founding", "--seeds", "19", "--no-shrink", "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["two_groups"] == 1
