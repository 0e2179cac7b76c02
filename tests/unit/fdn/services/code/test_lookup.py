"""Definitions and callers, as they are read in source."""

import pytest

from fdn.services.code.contracts import Contract
from fdn.services.code.name_resolution import CodeLookup, normalize_name
from fdn.services.code.outline import outline_of, stub_of

LIBRARY = {
    "shop": "from .prices import *\nfrom .prices import net as plain",
    "shop.prices": "def net(cents): ...\nclass Tariff:\n    def apply(self): ...\n    def run(self): self.apply()",
    "other": "def net(): ...",
}


def lookup_with(caller: str) -> CodeLookup:
    modules = {**LIBRARY, "shop.front": caller}
    return CodeLookup((outline_of(name, "0", text, is_package=name == "shop"), ()) for name, text in modules.items())


@pytest.mark.parametrize(
    ("source", "callers"),
    [
        ("import shop.prices\ndef f(): shop.prices.net(1)", ["shop.front.f"]),
        ("import shop.prices as p\nclass A:\n    def f(self): p.net(1)", ["shop.front.A.f"]),
        ("from . import prices\nprices.net(1)", ["shop.front"]),
        ("def f():\n    from .prices import net as n\n    return [n(i) for i in x]", ["shop.front.f"]),
        ("import shop\nshop.net(1)\nshop.plain(1)", ["shop.front", "shop.front"]),
        ("from shop import *\n@net\ndef f(): ...", ["shop.front"]),
        ("from shop import net\ndef f(net): net(1)", []),
        ("from other import net\nnet()", []),
        ("'net(1)'  # net(1)\nthing.net(1)", []),
    ],
)
def test_calls_are_followed_through_imports_and_scopes(source: str, callers: list[str]):
    lookup = lookup_with(source)
    found = lookup.python_calls(lookup.definitions("shop.prices.net"))
    assert [(it.evidence, it.caller) for it, _ in found] == [("read", name) for name in callers]


def test_a_method_call_on_an_unknown_object_is_only_possible():
    lookup = lookup_with("import os\ndef f(tariff):\n    tariff.apply()\n    os.apply()")
    found = [(it.evidence, it.caller) for it, _ in lookup.python_calls(lookup.definitions("Tariff.apply"))]
    assert found == [("possible", "shop.front.f"), ("read", "shop.prices.Tariff.run")]


@pytest.mark.parametrize(
    ("source", "kind", "count"),
    [
        ("node.call('billing.charge', 1)", "service", 1),
        ("node.cast(f'billing.charge@{name}')", "service", 1),
        ("TARGET = 'billing.charge'\ndef f(): self.node.stream(TARGET)", "service", 1),
        ("node.proxy(Billing, 'billing').charge(1)", "service", 1),
        ("class A:\n    def f(s): s.b = n.proxy(B, name='billing')\n    def g(s): s.b.charge()", "service", 1),
        ("node.publish(f'billing.{what}')", "subscription", 1),
        ("node.publish('billing.charge')\nnode.call('billing.charged')\nnode.call(name)", "service", 0),
    ],
)
def test_calls_over_the_cluster_are_read(source: str, kind: str, count: int):
    assert len([*lookup_with(source).cluster_calls(Contract(kind, "billing.charge", ""))]) == count


@pytest.mark.parametrize(
    "typed", [" shop.prices.net ", "shop/prices.py:net", "shop.prices:net", "./shop/prices.py::net()"]
)
def test_a_name_may_be_typed_as_other_tools_print_it(typed: str):
    assert normalize_name(typed) == "shop.prices.net"


def test_circular_imports_and_broken_source_do_not_stop_a_search():
    assert not lookup_with("from shop.front import net\nfrom shop.front import *").definitions("shop.front.net")
    assert outline_of("bad", "0", "def (", is_package=False).error


def test_a_stub_holds_no_values():
    assert "hunter" not in stub_of("A = 'hunter'\ndef f(a='hunter'):\n    return 'hunter'")


def test_an_outline_holds_no_credential():
    source = "def f(password='hunter22'):\n    node.call('login', {'password': 'hunter22'})"
    assert "hunter" not in repr(outline_of("front", "0", source, is_package=False))
