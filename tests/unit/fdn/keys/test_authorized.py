import pytest

from fdn.keys.authorized import Authorized, AuthorizedKey, utc
from fdn.keys.rules import DEFAULTS, Rule

N1, N1_NEW, SHOP = (
    AuthorizedKey("node", "n1", b"\1" * 32),
    AuthorizedKey("node", "n1", b"\2" * 32),
    AuthorizedKey("client", "shop", b"\3" * 32),
)


def test_text_there_and_back():
    rules = [Rule("allow", "shop", "call", "billing.*"), Rule("deny", "@node", "admin", ">")]
    held = Authorized([N1, N1_NEW, SHOP._replace(until="2027-01-31T12:00:00Z")], 7, rules)
    again = Authorized.parse(str(held))
    assert (again.entries, again.revision, again.rules.all) == (held.entries, 7, tuple(rules))
    assert again.lines == held.lines != Authorized(held.entries).lines
    assert Authorized.parse("\n  # nobody\n").entries == ()


def test_keys_and_their_owners_can_be_looked_up():
    held = Authorized([N1, N1_NEW, SHOP])
    assert held.owner(b"\2" * 32) == N1_NEW
    assert held.owner(b"\4" * 32) is None
    assert held.entries_of("n1") == (N1, N1_NEW)
    assert held.entries_of("n2") == ()
    assert held.node_keys(0.0) == (N1.key, N1_NEW.key)


def test_an_action_is_decided_by_a_rule_or_the_defaults():
    held = Authorized([N1, SHOP], 0, [Rule("allow", "shop", "hold", "lock/a"), Rule("deny", "shop", "write", ">")])
    assert [held.deciding_rule(name, "hold", "lock/a") for name in ("shop", "n1", "nobody")] == [
        Rule("allow", "shop", "hold", "lock/a"),
        DEFAULTS["node"],
        None,
    ]
    assert [held.has_any_permission(name, ("hold", "write")) for name in ("shop", "n1", "nobody")] == [
        True,
        True,
        False,
    ]
    assert not held.has_any_permission("shop", ("write",))


def test_an_end():
    entry = SHOP._replace(until=utc(1000))
    assert entry.until == "1970-01-01T00:16:40Z"
    assert [entry.is_expired(now) for now in (0, 999, 1000, 1e10)] == [False, False, True, True]
    assert not SHOP.is_expired(1e10)
    assert Authorized([N1, entry]).expiring == (entry,)


@pytest.mark.parametrize(
    "line",
    [
        "node n1",
        "king n1 " + "01" * 32,
        "node n! " + "01" * 32,
        "node n1 " + "01" * 31,
        "node n1 " + "0g" * 32,
        f"node n1 {'01' * 32} more",
        f"node n1 {'01' * 32} until tomorrow",
    ],
)
def test_a_line_that_is_none_is_named(line: str):
    with pytest.raises(ValueError, match="line 2: expected ROLE NAME KEY"):
        Authorized.parse(f"{SHOP}\n{line}\n", strict=True)


def test_a_duplicate_key_or_a_name_with_two_roles_is_refused():
    with pytest.raises(ValueError, match="a key is there twice"):
        Authorized([N1, N1._replace(name="n2")])
    with pytest.raises(ValueError, match="'n1' is a node and a client"):
        Authorized([N1, SHOP._replace(name="n1")])


def test_case_quotes_comments_and_time_zones_are_read_as_meant():
    held = Authorized.parse(
        f"# revision 7 \r\n{str(SHOP).upper()} until '2027-01-31 13:00+01:00' #Ann\r\nDeny\tShop call 'A.*'  # May\r\n"
    )
    assert held.lines == {f"{SHOP} until 2027-01-31T12:00:00Z", "deny shop call A.*"}
    assert (held.revision, held.refused) == (7, ())


@pytest.mark.parametrize("until", ["2027-31-01T00:00:00Z", "2027-02-30T00:00:00Z", "2027-01-31", "01/02/2027"])
def test_a_key_with_a_bad_date_is_refused_and_hides_no_other(until):
    held = Authorized.parse(f"{SHOP} until {until}\n{N1}\n")
    assert (held.entries, [message[:7] for message in held.refused]) == ((N1,), ["line 1:"])


@pytest.mark.parametrize("line", ["deny n1 cal a\n", "dney n1 call a\n", f"{SHOP}deny n1 call a\n", "node n2 01"])
def test_a_text_that_may_have_lost_a_deny_rule_is_refused_whole(line):
    with pytest.raises(ValueError, match="line 2"):
        Authorized.parse(f"{N1}\n{line}")


def test_a_faulty_pattern_denies_what_it_means_and_allows_nothing():
    held = Authorized.parse(f"{N1}\n{SHOP}\ndeny n1 call billing*\nallow shop call billing*\n")
    assert [held.deciding_rule(name, "call", "billing.charge").effect for name in ("n1", "shop")] == ["deny", "deny"]
    assert (len(held.refused), held.deciding_rule("n1", "call", "math.add")) == (2, DEFAULTS["node"])


def test_an_edit_keeps_comments_in_place():
    former = f"# revision 1\n# rack 1\n{N1}  # top\n\n{SHOP} # Ann\nnode n9 typo\n???\n"
    assert Authorized([N1, N1_NEW], 2).merged_into(former) == (
        f"# revision 2\n# rack 1\n{N1}  # top\n\n# Ann\nnode n9 typo\n# unreadable: ???\n{N1_NEW}\n"
    )
