import queue
import socket

import pytest

from fdn.transports.resolver import Resolver


@pytest.fixture
def answers(monkeypatch):
    """The answers of a name server, one a query. It is silent while there is none."""
    waiting = queue.Queue()

    def getaddrinfo(host, port, **options):
        answer = waiting.get(timeout=30)
        if isinstance(answer, Exception):
            raise answer
        return [(0, 0, 0, "", (address, 0)) for address in answer]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return waiting


def test_known_addresses_outlive_a_failure_but_not_a_removal(answers):
    resolver, failure = Resolver(60), socket.gaierror(socket.EAI_AGAIN, "")
    for answer, expected in [
        (["a", "a", "b"], ("a", "b")),
        (failure, ("a", "b")),
        (["c"], ("c",)),
        (socket.gaierror(socket.EAI_NONAME, ""), None),
        (failure, None),
        (UnicodeError("label too long"), None),
    ]:
        answers.put(answer)
        query = resolver.lookup("shop")
        assert (None if isinstance(query.exception(30), OSError) else query.result()) == expected


def test_a_silent_name_server_gets_one_query_and_known_addresses_serve(answers):
    resolver = Resolver(0)
    answers.put(["a"])
    resolver.lookup("shop").result(30)
    query = resolver.lookup("shop")
    assert not query.cancel()
    assert query.result(20) == ("a",)
    assert resolver.lookup("shop") is query
    answers.put(["a"])
    answers.maxsize = 1
    answers.put([], timeout=30)  # returns when the query has taken its answer


def test_a_demoted_address_comes_last(answers):
    resolver = Resolver(60)
    for expected in ["abc", "bca", "cab"]:
        answers.put("abc")
        assert resolver.lookup("shop").result(30) == tuple(expected)
        resolver.demote("shop", expected[0])
