from fdn.topologies.identity import NodeId
from fdn.topologies.swim import Status
from fdn.topologies.swim.flood import Flood

_A, _B, _STRANGER, _N1 = map(NodeId, ("a", "b", "stranger", "n1"))


def subjects(claims):
    return [claim.subject for claim in claims]


def test_each_neighbour_gets_a_claim_once_and_the_latest_first(claim_about):
    news = Flood()
    news.set_neighbours([_A, _B])
    news.put(claim_about("n1"))
    news.put(claim_about("n2"))
    assert subjects(news.pick(_A, 1, 9)) == ["n2"]
    assert subjects(news.pick(_A, 8, 9)) == ["n1"]
    assert news.peers_behind([_A, _B]) == [_B]
    assert subjects(news.pick(_B, 8, 9)) == ["n2", "n1"]
    assert not news


def test_a_non_neighbour_gets_the_claims_still_pending_for_neighbours(claim_about):
    news = Flood()
    news.set_neighbours([_A])
    news.put(claim_about("n1"))
    assert subjects(news.pick(_STRANGER, 8, 9)) == ["n1"]
    assert subjects(news.pick(_A, 8, 9)) == ["n1"]
    assert news.pick(_STRANGER, 8, 9) == []


def test_a_claim_waits_while_there_is_no_neighbour(claim_about):
    news = Flood()
    news.put(claim_about("n1"))
    news.set_neighbours([_A])
    news.set_neighbours([_A, _B])
    assert subjects(news.pick(_A, 8, 9)) == subjects(news.pick(_B, 8, 9)) == ["n1"]


def test_a_neighbour_is_not_sent_claims_that_it_knows(claim_about):
    news = Flood()
    news.set_neighbours([_A, _B])
    news.put(claim_about("n1"))
    news.waiting_for(_A).pop(_N1)
    news.waiting_for(_STRANGER).pop(_N1, None)
    assert news.peers_behind([_A, _B]) == [_B]


def test_confirmations_go_with_the_accusation_until_it_is_refuted(claim_about):
    news = Flood()
    news.set_neighbours([_A])
    news.put(claim_about("n1", status=Status.SUSPECT, by="x"))
    news.put_confirmation(claim_about("n1", status=Status.SUSPECT, by="y"))
    assert [claim.by for claim in news.pick(_A, 1, 9)] == ["x"]
    assert [claim.by for claim in news.claims()] == ["y"]
    news.put(claim_about("n1", (1, 1)))
    assert news.pick(_A, 8, 9) == [claim_about("n1", (1, 1))]


def test_the_forgotten_are_not_spoken_of(claim_about):
    news = Flood()
    news.set_neighbours([_A])
    news.put(claim_about("n1"))
    news.forget(_N1)
    assert not news
