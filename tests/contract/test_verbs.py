"""`Node`, `Client` and their blocking forms agree, except where the reference's table says otherwise.

To add a case, write `async def case_...(api, scene)` in `cases/`. It runs on all four classes.
"""

import ast
import inspect
import re
from pathlib import Path

import pytest

import fdn
import fdn.sync
from tests.contract.differences import BEHAVIOUR, CLASSES, PAGE, SIGNATURES, public_names, signature_differences
from tests.contract.stage import CASE_FILES, CASES, opened, play, running_cluster

SOURCE = "\n".join(path.read_text() for path in (*CASE_FILES, Path(__file__).with_name("test_closing.py")))
APP_SOURCE = Path(__file__).with_name("test_one_app.py").read_text()


@pytest.fixture(scope="module")
def check():
    with running_cluster() as (cluster, run):

        async def open_and_play(kind, case):
            async with opened(kind, cluster, cluster["n3"]) as api:
                await play(kind, api, case)

        yield lambda kind, case: run(open_and_play(kind, case))


@pytest.mark.parametrize("kind", CLASSES)
@pytest.mark.parametrize("case", CASES)
def test_each_class_passes(check, case, kind):
    check(kind, case)


def _defaults(cls):
    return {name: it.default for name, it in inspect.signature(cls).parameters.items()}


def test_signatures_and_defaults_differ_exactly_as_listed():
    found = signature_differences()
    assert sorted(found.items() - SIGNATURES.items()) == [], "the reference lacks these rows"
    assert sorted(SIGNATURES.items() - found.items()) == [], "these rows are stale"
    assert _defaults(fdn.Client) == _defaults(fdn.sync.Client)


def test_the_table_has_at_most_15_rows():
    assert len(re.findall(r"^\| ", PAGE.read_text().partition("## Differences")[2], re.MULTILINE)[1:]) <= 15


def test_each_listed_behaviour_differs_and_has_a_case():
    calls = [node for node in ast.walk(ast.parse(SOURCE)) if isinstance(node, ast.Call)]
    assert {it.args[0].value for it in calls if getattr(it.func, "attr", "") == "differs"} == set(BEHAVIOUR)
    assert [subject for subject, cells in BEHAVIOUR.items() if len(set(cells)) == 1] == []


def test_each_shared_method_has_a_case():
    shared = set.intersection(*map(public_names, CLASSES.values()))
    shared -= set(re.findall(r"\bhost\.(\w+)", APP_SOURCE))
    assert shared - set(re.findall(r"\bapi\.(\w+)", SOURCE)) == set()
    assert public_names(fdn.Kv) - set(re.findall(r"\bapi\.kv\.(\w+)", SOURCE)) == set()


@pytest.mark.parametrize("planted", CLASSES)
def test_a_planted_result_fails_in_its_class(check, monkeypatch, planted):
    counter = {kind: cls.counter for kind, cls in CLASSES.items()}[planted]  # derives the blocking forms first
    monkeypatch.setattr(CLASSES[planted], "counter", lambda self, name: counter(self, name + "other"))
    with pytest.raises(AssertionError):
        check(planted, "case_a_sequence_draws_from_its_counter")


@pytest.mark.parametrize(
    ("verb", "planted"),
    [
        ("flush", lambda self, timeout=1: None),
        ("flush", lambda self, *, timeout=None: None),
        ("flush", lambda self, timeout=None, *, hard=False: None),
        ("retire", lambda self: None),
    ],
    ids=["default", "position", "option", "name"],
)
def test_a_planted_signature_fails(monkeypatch, verb, planted):
    monkeypatch.setattr(fdn.sync.Client, verb, planted, raising=False)
    with pytest.raises(AssertionError, match=verb):
        test_signatures_and_defaults_differ_exactly_as_listed()
