import random

import pytest

from fdn.errors import BadRequest
from fdn.registry.index import InstanceIndex
from fdn.registry.instance import Health, Instance
from fdn.registry.match_expressions import parse_match
from fdn.registry.query_cache import QueryCache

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
def test_results_equal_a_full_scan(seed: int):
    rng, index = random.Random(seed), InstanceIndex()
    queries = QueryCache(index)
    for _ in range(100):
        node = rng.choice("abcde")
        services = rng.sample(("m", "n", "o"), rng.randrange(4))
        queries.on_changes(index.put(node, [drawn(rng, service, node) for service in services]))
        for text in MATCHES:
            match = parse_match(text)
            for service in ("", "m"):
                every = [one for one in index.every() if match.test(one) and service in ("", one.service)]
                assert queries.find(text, service) == tuple(sorted(every, key=match.rank))


def test_a_result_is_cached_while_nothing_changes():
    index = InstanceIndex()
    queries = QueryCache(index)
    queries.on_changes(index.put("a", [Instance("m", "a", "a", capabilities=frozenset({"gpu"}))]))
    found = queries.find("gpu")
    queries.on_changes(index.put("b", [Instance("m", "b", "b")]))
    assert queries.find("gpu") is found


def test_the_number_of_cached_results_is_bounded():
    queries = QueryCache(InstanceIndex())
    for number in range(1000):
        queries.find(f"weight>{number}")
    assert len(queries._kept) == 128
    with pytest.raises(BadRequest):
        queries.find("a b")
