import random

import pytest

from fdn.errors import BadRequest
from fdn.registry.index import Index
from fdn.registry.instance import Health, Instance
from fdn.registry.matching import match_of
from fdn.registry.queries import Queries

MATCHES = ("gpu", "gpu & ssd?", "!gpu | load<0.5", "service=m & health=passing")


def drawn(rng: random.Random, service: str, node: str) -> Instance:
    return Instance(
        service,
        node,
        node,
        capabilities=frozenset(rng.sample(("gpu", "ssd"), rng.randrange(3))),
        health=rng.choice(tuple(Health)),
        load=rng.randrange(3) / 2,
        ready=rng.random() < 0.8,
    )


@pytest.mark.parametrize("seed", range(20))
def test_answers_are_those_of_one_who_looks_at_all(seed: int):
    rng, index = random.Random(seed), Index()
    queries = Queries(index)
    for _ in range(100):
        node = rng.choice("abcde")
        services = rng.sample(("m", "n", "o"), rng.randrange(4))
        queries.take_in(index.put(node, [drawn(rng, service, node) for service in services]))
        for text in MATCHES:
            match = match_of(text)
            for service in ("", "m"):
                every = [one for one in index.every() if match.test(one) and service in ("", one.service)]
                assert queries.find(text, service) == tuple(sorted(every, key=match.rank))


def test_an_answer_is_kept_while_nothing_changes():
    index = Index()
    queries = Queries(index)
    queries.take_in(index.put("a", [Instance("m", "a", "a", capabilities=frozenset({"gpu"}))]))
    found = queries.find("gpu")
    queries.take_in(index.put("b", [Instance("m", "b", "b")]))
    assert queries.find("gpu") is found


def test_how_many_are_kept_is_bounded():
    queries = Queries(Index())
    for number in range(1000):
        queries.find(f"weight>{number}")
    assert len(queries._kept) == 128
    with pytest.raises(BadRequest):
        queries.find("a b")
