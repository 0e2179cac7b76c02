import pytest

from fdn.errors import Denied, NotFound
from fdn.messages.offers import Beyond, Offer
from fdn.services.federation.summary import (
    CLUSTERS_MAX,
    Exported,
    by_cluster,
    exported,
    imported,
    may_pass,
    summary,
)
from fdn.settings.federation import FederationSettings

MATH = Offer("math", ("add", "sub"), "1.0", ("cpu",), {"zone": "eu", "tier": "a"})


def link(**given: object) -> FederationSettings:
    return FederationSettings(**given)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("patterns", "methods"),
    [
        (["math"], ("add", "sub")),
        (["math.add"], ("add",)),
        (["math.*"], ("add", "sub")),
        ([">"], ("add", "sub")),
        (["math.add", "other"], ("add",)),
    ],
)
def test_patterns_name_services_or_what_can_be_called(patterns: list[str], methods: tuple[str, ...]):
    assert [each.methods for each in exported([MATH], link(exports=patterns), "east")] == [methods]


def test_nothing_is_told_that_is_not_named():
    assert exported([MATH, Offer("who")], link(), "east") == []
    assert [each.name for each in exported([MATH, Offer("who")], link(exports=["who"]), "east")] == ["who"]


def test_many_who_offer_it_are_one_to_the_other_cluster():
    other = Offer("math", ("add", "mul"), "1.2", ("gpu",), {"zone": "us", "tier": "a"})
    (one,) = exported([MATH, other], link(exports=[">"]), "east")
    assert one == Exported("math", ("add", "mul", "sub"), "1.2", ("cpu", "gpu"), {"tier": "a"})


def test_what_is_behind_us_is_told_only_where_it_may_be_and_leads_nobody_back():
    through = Offer("c.math", beyond=Beyond(("c", "d"), transit=True))
    every = link(exports=[">"])
    assert [each.clusters for each in exported([through], every, "a")] == [("c", "d")]
    for requester, beyond in [
        ("d", Beyond(("c", "d"), transit=True)),
        ("a", Beyond(("c", "d"))),
        ("a", Beyond(("c", "d"), transit=True, cut=True)),
        ("a", Beyond(tuple("c" * CLUSTERS_MAX), transit=True)),
    ]:
        assert exported([Offer("c.math", beyond=beyond)], every, requester) == []
    nearer = Offer("c.math", ("x",))
    assert [each.clusters for each in exported([through, nearer], every, "a")] == [()]


def test_names_get_the_link_before_them_unless_they_are_to_stay():
    services = [Exported("math", ("add",)), Exported("who"), Exported("back", clusters=("c", "east"))]
    found = list(imported(services, link(imports=["math"]), "west", "east"))
    assert found == [(Offer("west.math", ("add",), beyond=Beyond(("west",))), "math")]
    same = list(imported(services, link(same_names=True, cluster="paris"), "west", "east"))
    assert [(offer.name, offer.beyond.clusters) for offer, _ in same if offer.beyond] == [
        ("math", ("paris",)),
        ("who", ("paris",)),
    ]


def test_who_has_the_summary_is_not_told_again():
    services = [Exported(f"s{n:04}") for n in range(2500)]
    told = summary(services, "")
    assert told.services is not None
    assert (len(told.services), told.left_off) == (2000, 500)
    assert summary(services, told.digest).services is None
    assert summary(services[1:], told.digest).services is not None


def test_a_message_goes_on_only_where_it_may_and_has_not_been():
    may_pass((), link(), "c", "math")
    may_pass(("a",), link(transit=True), "c", "math")
    with pytest.raises(Denied, match="from cluster a may not go on over the link c"):
        may_pass(("a",), link(), "c", "math")
    with pytest.raises(NotFound, match="asked a, c"):
        may_pass(("a", "c"), link(transit=True), "c", "math")
    with pytest.raises(NotFound):
        may_pass(tuple("abdefghijk"), link(transit=True), "c", "math")


def test_a_link_is_found_by_the_name_that_the_cluster_gives_itself():
    links = {"west": link(cluster="paris"), "north": link()}
    assert by_cluster(links, "paris") is links["west"]
    assert by_cluster(links, "north") is links["north"]
    assert by_cluster(links, "west") is None


def test_what_may_run_twice_may_do_so_from_afar():
    marked = Offer("math", ("add", "sub"), idempotent=("add", "sub"))
    plain = Offer("who", idempotent=("who",))
    told = exported(
        [marked, Offer("math", ("add",), idempotent=("add",)), plain], link(exports=["math", "who"]), "east"
    )
    assert [each.idempotent for each in told] == [("add",), ("who",)]
    assert [offer.idempotent for offer, _ in imported(told, link(), "west", "east")] == [("add",), ("west.who",)]
