import contextlib
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fdn.discovery.elixir_parser import Atom, ElixirExpression, read_values


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("[]", []),
        ("%{}", {}),
        ('"a \\"b\\""', 'a "b"'),
        ("'charlist'", "charlist"),
        (":ip", "ip"),
        (':"a@127.0.0.1"', "a@127.0.0.1"),
        (":a@localhost", "a@localhost"),
        ("Cluster.Strategy.Epmd", "Cluster.Strategy.Epmd"),
        ("5_000", 5000),
        ("-1.5", -1.5),
        ("[true, false, nil, :infinity]", [True, False, None, "infinity"]),
        ("{230, 1, 1, 251}", (230, 1, 1, 251)),
        ('[a: 1, "b c": [x: 2]]', {"a": 1, "b c": {"x": 2}}),
        ("[{:a, 1}, {:b, 2}]", {"a": 1, "b": 2}),
        ('%{"a" => 1, :b => 2, c: 3}', {"a": 1, "b": 2, "c": 3}),
        ("[a: 1, # one, two]\n b: 2]", {"a": 1, "b": 2}),
        ("{:net_kernel, :connect_node, []}", ("net_kernel", "connect_node", [])),
    ],
)
def test_values(written: str, value: Any) -> None:
    for text in (f"topologies = {written}\nchildren = [1]", f"config :libcluster,\n  topologies: {written}"):
        assert [*read_values(text, "topologies")] == [value]
    assert [*read_values(f"config :libcluster, :topologies, {written}", "topologies")] == [value]


def test_atoms_are_distinguished_from_strings() -> None:
    (value,) = read_values('topologies: [:a, "a"]', "topologies")
    assert [type(one) for one in value] == [Atom, str]


@pytest.mark.parametrize(
    "code",
    ['System.get_env("HOST")', '"a" <> suffix', "&resolve/1", 'System.fetch_env!("A", [1, 2])', '"x#{y}"', "host"],
)
def test_code_that_needs_evaluation_is_kept_verbatim(code: str) -> None:
    (value,) = read_values(f"topologies: [a: {code}, b: 1]", "topologies")
    assert value == {"a": code, "b": 1}
    assert isinstance(value["a"], ElixirExpression)


def test_a_list_without_an_end_is_named_with_its_line() -> None:
    with pytest.raises(ValueError, match=r"line 2: \[ has no end"):
        [*read_values("x = 1\ntopologies: [a: 1", "topologies")]
    with pytest.raises(ValueError, match="nested too deeply"):
        [*read_values("topologies: " + "[" * 100, "topologies")]


@given(st.text(alphabet="[]{}()%,:=>ab1 \n\"'#.&-", max_size=60))
def test_arbitrary_text_is_parsed_or_refused(text: str) -> None:
    with contextlib.suppress(ValueError):
        [*read_values(f"topologies: {text}", "topologies")]
