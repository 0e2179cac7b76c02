from fdn.discovery.address_set import AddressChange, DiscoveredAddresses

A, B, C = "tcp://a:1", "tcp://b:1", "tcp://c:1"


def test_an_address_is_gone_when_it_was_missing_too_often():
    desired = DiscoveredAddresses(misses_max=2)
    assert desired.update("dns", [A, B]) == AddressChange((A, B), ())
    for _ in range(2):
        assert not desired.update("dns", [A])
        assert {*desired.nodes} == {A, B}
    assert desired.update("dns", [A]) == AddressChange((), (B,))
    assert desired.nodes == (A,)


def test_random_subsets_of_many_records_change_nothing():
    # libcluster 190: name servers answer with some of the records, and nodes flapped.
    desired = DiscoveredAddresses(misses_max=3)
    desired.update("dns", [A, B, C])
    for subset in ([A], [B], [C, A], [B], [A], [C], [B, A], [A, C], [B]):
        assert not desired.update("dns", subset)


def test_a_watching_source_reports_a_gone_node_at_once():
    desired = DiscoveredAddresses(misses_max=3)
    desired.update("k8s", [A, B], is_final=True)
    assert desired.update("k8s", [B], is_final=True) == AddressChange((), (A,))


def test_a_partial_result_marks_no_node_as_missing():
    desired = DiscoveredAddresses(misses_max=0)
    desired.update("dns", [A, B])
    assert not desired.update("dns", [A], is_complete=False)
    assert desired.update("dns", [A, C], is_complete=False) == AddressChange((C,), ())
    assert desired.update("dns", [A]) == AddressChange((), (B, C))


def test_sources_add_up():
    desired = DiscoveredAddresses(misses_max=0)
    desired.update("dns", [A, B])
    desired.update("file", [B, C])
    assert desired.nodes == (A, B, C)
    desired.update("dns", [])
    assert [*desired.nodes] == [B, C]
