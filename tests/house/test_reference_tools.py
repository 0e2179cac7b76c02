"""The reference of the API, as its docstrings make it."""

import ast
import inspect
import re

import pytest

import fdn
from fdn.receiving.delivery import Marks
from tools.docs import api_reference


@pytest.fixture(scope="module")
def sections():
    page = "\n".join(api_reference.page())
    assert " at 0x" not in page
    return dict(section.split("`", 1) for section in page.split("\n## `")[1:])


def public_classes():
    return [(name, value) for name, value in api_reference.entries().items() if inspect.isclass(value)]


def test_every_exported_name_has_an_entry(sections):
    for module in (fdn, fdn.sync, fdn.testing):
        for name in module.__all__:
            value = getattr(module, name)
            assert value.__doc__, name
            if not (isinstance(value, type) and issubclass(value, fdn.Error)):  # errors.md has these
                assert f"{module.__name__}.{name}" in sections


def test_every_method_and_field_has_a_described_entry(sections):
    """Compares with `dir`, which the generator does not use."""
    lacking = []
    for name, cls in public_classes():
        if cls in (fdn.Settings, fdn.NodeStats, fdn.Fact):  # each has its own page
            continue
        foreign = {each for base in cls.__mro__ if not base.__module__.startswith("fdn.") for each in dir(base)}
        for each in {*dir(cls), *inspect.get_annotations(cls)} - foreign - {"KEY"}:
            entry = rf"^### `(async )?{name}\.{each}\b.*\n\n[^#\n]|^\| `{each}` .*\S \|$"
            if each[0] != "_" and not re.search(entry, sections[name], re.MULTILINE):
                lacking.append(f"{name}.{each}")
    assert lacking == [], "give each a docstring, or a line under `Attributes:`"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("fdn.Node", "### `async fdn.Node.call(target, payload=..."),
        ("fdn.Node", "### `fdn.Node.kv: Kv`"),
        ("fdn.Client", "`fdn.Client(*seeds, name='', app=None, cluster='fdn', timeout=5.0"),
        ("fdn.sync.Node", "semaphore(name, permits, *, take=1"),
        ("fdn.Retry", "| `pause_s` | `float` | `0.02` |"),
        ("fdn.Lock", "- `timeout`:"),
        ("fdn.Topology", "set(name, timeout=60.0)"),
    ],
)
def test_entries_show_signatures_and_defaults(sections, name, text):
    assert text in sections[name]


def test_examples_compile_and_references_resolve(sections):
    for name, text in sections.items():
        for example in re.findall(r"```text\n(.*?)```", text, re.DOTALL):
            compile(example, name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        for cls, member in re.findall(r"`fdn\.([A-Z]\w+)(?:\.(\w+))?", text):
            assert hasattr(getattr(fdn, cls), member or "__name__"), name


def test_async_resources_have_aclose_and_a_repr():
    for name, cls in public_classes():
        # The block of an event or a batch settles it, and closes nothing.
        if (hasattr(cls, "__aexit__") or hasattr(cls, "__anext__")) and not issubclass(cls, Marks | fdn.ItemBatch):
            assert hasattr(cls, "aclose") or hasattr(cls, "acquire"), name  # a lock's hold has `aclose`
            assert cls.__repr__ is not object.__repr__, name
