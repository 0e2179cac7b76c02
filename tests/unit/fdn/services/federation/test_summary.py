import pytest

from fdn.errors import Denied, NotFound
from fdn.messages.offers import Beyond, Offer, Variant
from fdn.services.federation.export_summary import (
    CLUSTERS_MAX,
    ExportedService,
    check_hop,
    exported,
    imported,
    link_to_cluster,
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


def test_only_named_exports_are_announced():
    assert exported([MATH, Offer("who")], link(), "east") == []
    assert [each.name for each in exported([MATH, Offer("who")], link(exports=["who"]), "east")] == ["who"]


def test_many_who_offer_it_are_one_to_the_other_cluster():
    other = Offer("math", ("add", "mul"), "1.2", ("gpu",), {"zone": "us", "tier": "a"})
    (one,) = exported([MATH, other], link(exports=[">"]), "east")
    variants = Variant("1.0", ("cpu",)), Variant("1.2", ("gpu",))
    assert one == ExportedService("math", ("add", "mul", "sub"), "1.2", ("cpu", "gpu"), {"tier": "a"}, (), (), variants)


def test_transit_services_are_announced_only_where_allowed_and_never_loop_back():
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
    services = [
        ExportedService("math", ("add",)),
        ExportedService("who"),
        ExportedService("back", clusters=("c", "east")),
    ]
    found = list(imported(services, link(imports=["math"]), "west", "east"))
    assert found == [(Offer("west.math", ("add",), beyond=Beyond(("west",))), "math")]
    same = list(imported(services, link(same_names=True, cluster="paris"), "west", "east"))
    assert [(offer.name, offer.beyond.clusters) for offer, _ in same if offer.beyond] == [
        ("math", ("paris",)),
        ("who", ("paris",)),
    ]


def test_a_peer_that_has_the_summary_is_not_sent_it_again():
    services = [ExportedService(f"s{n:04}") for n in range(2500)]
    told = summary(services, "")
    assert told.services is not None
    assert (len(told.services), told.left_off) == (2000, 500)
    assert summary(services, told.digest).services is None
    assert summary(services[1:], told.digest).services is not None


def test_a_message_goes_on_only_where_it_may_and_has_not_been():
    check_hop((), link(), "c", "math")
    check_hop(("a",), link(transit=True), "c", "math")
    with pytest.raises(Denied, match="from cluster a may not go on over the link c"):
        check_hop(("a",), link(), "c", "math")
    with pytest.raises(NotFound, match="asked a, c"):
        check_hop(("a", "c"), link(transit=True), "c", "math")
    with pytest.raises(NotFound):
        check_hop(tuple("abdefghijk"), link(transit=True), "c", "math")


def test_a_link_is_found_by_the_name_that_the_cluster_gives_itself():
    links = {"west": link(cluster="paris"), "north": link()}
    assert link_to_cluster(links, "paris") is links["west"]
    assert link_to_cluster(links, "north") is links["north"]
    assert link_to_cluster(links, "west") is None


def test_a_method_that_may_run_twice_may_do_so_across_clusters():
    marked = Offer("math", ("add", "sub"), idempotent=("add", "sub"))
    plain = Offer("who", idempotent=("who",))
    told = exported(
        [marked, Offer("math", ("add",), idempotent=("add",)), plain], link(exports=["math", "who"]), "east"
    )
    assert [each.idempotent for each in told] == [("add",), ("who",)]
    assert [offer.idempotent for offer, _ in imported(told, link(), "west", "east")] == [("add",), ("west.who",)]


@pytest.mark.parametrize("versions", [("1.9", "1.10"), ("2.0-rc1", "2.0"), ("", "0.1"), ("", "beta"), ("1.2", "1.2.0")])
def test_the_highest_version_is_exported_in_any_order_of_offers(versions: tuple[str, str]):
    offers = [Offer("math", ("add",), version) for version in versions]
    for ordered in (offers, offers[::-1]):
        assert [each.version for each in exported(ordered, link(exports=[">"]), "east")] == [versions[1]]
