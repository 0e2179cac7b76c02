from fdn.consensus.identity import LogIndex
from fdn.coordination.requests.session import WINDOW, SessionRequests


def test_out_of_order_replies_are_acknowledged_in_order():
    requests = SessionRequests(LogIndex(7))
    assert [requests.begin() for _ in range(3)] == [1, 2, 3]
    assert requests.acknowledged == 0
    requests.end(2)
    assert requests.acknowledged == 0
    requests.end(1)
    assert requests.acknowledged == 2
    requests.end(3)
    requests.end(3)
    assert requests.acknowledged == 3


def test_the_oldest_unanswered_request_holds_up_the_window():
    requests = SessionRequests(LogIndex(7))
    for _ in range(WINDOW):
        assert not requests.full
        requests.begin()
    assert requests.full
    requests.end(WINDOW)
    assert requests.full
    requests.end(1)
    assert not requests.full
