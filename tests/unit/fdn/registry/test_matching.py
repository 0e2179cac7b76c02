import pytest

from fdn.errors import BadRequest
from fdn.registry.instance import Health, Instance
from fdn.registry.match_expressions import parse_match

ONE = Instance(
    "math",
    "a-id",
    "a",
    version="1.10",
    capabilities=frozenset({"gpu", "cpu"}),
    labels={"zone": "eu-west", "mem": "64", "ssd": ""},
    weight=5,
    load=0.3,
)


@pytest.mark.parametrize(
    ("text", "fits"),
    [
        ("gpu", True),
        ("ssd", True),
        ("tpu", False),
        ("gpu & cpu", True),
        ("gpu, tpu", False),
        ("gpu | tpu", True),
        ("tpu | gpu & cpu", True),
        ("(tpu | gpu) & tpu", False),
        ("!tpu", True),
        ("!(gpu & cpu)", False),
        ("version>=1.2", True),
        ("version>=1.2 & version<1.10", False),
        ("version=1.10.0", True),
        ("version!=1.10", False),
        ("zone=eu-west", True),
        ("zone=eu-*", True),
        ("zone=us-*", False),
        ('zone="eu-west"', True),
        ("zone!=us", True),
        ("mem>=8", True),
        ("mem<8", False),
        ("disk>1", False),
        ("disk!=1", True),
        ("weight>4 & load<0.5", True),
        ("load<0.25", False),
        ("load>0.25 & load>.1 & weight<5.5", True),
        ("health=passing & node=a & service=math & status=alive", True),
        ("tpu?", True),
        ("tpu? & mars", False),
    ],
)
def test_each_expression_matches_as_expected(text: str, fits: bool):
    assert parse_match(text).test(ONE) is fits


def test_wishes_and_state_rank_what_matches():
    def one(node: str, *capabilities: str, **facts: object) -> Instance:
        return Instance("math", node, node, capabilities=frozenset(capabilities), **facts)  # type: ignore[arg-type]

    found = [
        one("a", "cpu"),
        one("b", "cpu", "ssd", load=0.5),
        one("c", "cpu", "ssd", load=0.1),
        one("d", "cpu", "ssd", health=Health.WARNING),
        one("e", "cpu", "ssd", ready=False),
        one("f", "cpu", "ssd", "gpu", health=Health.CRITICAL),
    ]
    ranked = sorted(found, key=parse_match("cpu & ssd? & gpu?").rank)
    assert [instance.node for instance in ranked] == ["c", "b", "d", "a", "f", "e"]


@pytest.mark.parametrize(
    ("text", "what", "position"),
    [
        ("", "expected a name", 0),
        ("cpu & & zone=eu", "expected a name, found '&'", 6),
        ("cpu gpu", "expected & or | before 'gpu'", 4),
        ("version>=", "expected a value after version>=", 9),
        ("(cpu | gpu", "expected )", 10),
        ("cpu &  ;", "';' means nothing here", 7),
        ('zone="eu', "'\"' means nothing here", 5),
        ("(" * 17 + "cpu" + ")" * 17, "expected at most 16 ( within one another", 16),
    ],
)
def test_an_error_shows_where(text: str, what: str, position: int):
    with pytest.raises(BadRequest) as caught:
        parse_match(text)
    assert caught.value.message == f"this match cannot be read: {what}"
    assert caught.value.hint.splitlines()[-1] == f"  {' ' * position}^"


def test_a_book_is_no_match():
    with pytest.raises(BadRequest, match="of 501 characters"):
        parse_match("a" * 501)
