"""The gateway's parsers accept a mutated input, or raise their documented error. `FUZZ_ROUNDS` runs longer."""

import urllib.parse

import pytest

import fdn
from fdn.services.gateway.bodies import from_json, read_json, write_json
from fdn.services.gateway.routes import find_route, read_query
from fdn.services.gateway.tokens import parse_tokens
from fdn.services.schema.signature_document import describe_apps
from tests.fuzz.test_parsers import ROUNDS, fuzz, mutated_text
from tests.integration.gateway.shop import app

DOCUMENT = describe_apps([app], {})


def body(text):
    value = read_json(text.encode(errors="surrogatepass"), 32)
    for signature in (*DOCUMENT["tasks"].values(), *DOCUMENT["services"].values()):
        if isinstance(value, dict) or "x-array" in signature["input"]:
            write_json(from_json(value, signature["input"], DOCUMENT["$defs"]))


def request_line(text):
    method, _, target = text.partition(" ")
    path, _, query = target.partition("?")
    read_query(find_route(method, path)[0], dict(urllib.parse.parse_qsl(query)))


def read_tokens(text):
    if faults := parse_tokens(text)[1]:
        raise ValueError(faults)


SAMPLES = {
    body: (
        fdn.BadRequest,
        '{"lines": [{"articleId": "a", "parts": [{"count": 1}]}], "logo": "AAEC", "photo": null}',
        '{"scores": {"1": 0.5, "-2": 1e3}, "photo": "AA=="}',
        "[[1, 2.5], [true, 4]]",
    ),
    request_line: (
        fdn.BadRequest | fdn.NotFound,
        "POST /v1/tasks/a.b?after_s=1.5&priority=3&unique=true",
        "GET /v1/tasks/a/%C3%A4%2F?wait_s=5",
        "POST /v1/events/a?key=b&durable=true",
    ),
    read_tokens: (ValueError, f"# tokens\nshop {'ab' * 12}  # one\nweb-2 {'c=' * 12}\n"),
}


@pytest.mark.parametrize("parse", SAMPLES, ids=lambda it: it.__name__)
def test_mutated_input_is_accepted_or_refused(parse):
    kind, *samples = SAMPLES[parse]
    for sample in samples:
        parse(sample)
    assert 0 < fuzz(lambda rng: mutated_text(rng, samples), parse, lambda error: isinstance(error, kind)) < ROUNDS
