import pytest

from fdn.keys.request_permissions import acts_of
from fdn.keys.rule_validation import admin_requests, corrections, rule_doubt, rule_error
from fdn.keys.rules import Rule
from fdn.testing import Cluster, virtual

MEANT = {
    "admin topology.set, topology.plan": "topology.set topology.plan",
    "admin fdn.Topology.set": "topology.set",
    "admin topology": "topology.>",
    "admin topology.sett": "",
    "admin kv.txn": "",
    "admin *": ">",
    "call billing*": "billing billing.>",
    "call billing.**": "billing.>",
    "call billing.": "billing.>",
    "call math/*": "math.*",
    "call math.add@n1": "math.add",
    "call a..b": "",
    "subscribe orders.#": "orders.>",
    "publish a b": "a b",
    "read config.>": "config/>",
    "read secret #soon": "secret",
    "hold nightly": "*/nightly",
    "hold locks.nightly": "lock/nightly",
    "hold queue": "queue/>",
}


@pytest.mark.parametrize("written", MEANT)
def test_a_pattern_that_cannot_match_is_refused_with_what_was_meant(written):
    rule = Rule.parse(f"deny n2 {written}")
    assert "is refused" in rule_error(rule)
    assert [each.what for each in corrections(rule)] == MEANT[written].split()


@pytest.mark.parametrize(
    "written", ["all >", "admin *.set", "call fdn.blob.*", "read /a b/c.d#e", "hold */a/>", "publish ö/a.*"]
)
def test_a_good_pattern_is_left_alone(written):
    rule = Rule.parse(f"deny n2 {written}")
    assert (rule_error(rule), corrections(rule)) == ("", [])


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("bob read payroll/", "bob read payroll/>"),
        ("bob read fdn.task.job", "bob read fdn.task/job"),
        ("bob write fdn.task/job/>", "bob write fdn.task/job"),
        ("bob read fdn.actors/cart", "bob read fdn.actors/cart/>"),
        ("bob call ledger", "bob call ledger.*"),
        ("bob serve math.*", "bob serve math"),
        ("bob serve ledger.erase", "bob serve ledger"),
        ("client call a", "@client call a"),
        *((it, "") for it in ("node all >", "bob call math", "bob serve team.*", "bob read fdn.task/>")),
    ],
)
def test_a_valid_rule_that_misses_its_target_is_doubted(written, meant):
    rule = Rule.parse(f"deny {written}")
    doubt = rule_doubt(rule, ["bob", "node"], {"ledger": ["erase"], "math": [], "team": [], "team.a": []})
    assert not rule_error(rule)
    assert doubt.partition("did you mean ")[2] == (meant and f"`deny {meant}`?")


@virtual
async def test_a_rule_can_name_every_admin_request_that_a_node_serves():
    async with Cluster(1) as cluster:
        acts = [each for request in cluster[0]._control.requests.handlers for each in acts_of(request, {})]
    assert (
        {"topology.set"}
        <= {what for act, what in acts if act == "admin" and not what.startswith("session.")}
        <= set(admin_requests())
    )
