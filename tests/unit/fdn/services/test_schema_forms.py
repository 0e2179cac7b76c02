import enum
import re

import pytest

from fdn.messages.json_forms.scalar_schemas import choice, enum_of, keys_of
from fdn.services.schema.python_stubs import to_python


@pytest.mark.parametrize("boundary", enum.FlagBoundary)
def test_a_flag_lists_its_values_only_if_it_refuses_others(boundary):
    schema = enum_of(enum.Flag("Right", {"READ": 1, "WRITE": 4}, boundary=boundary))
    assert schema.get("enum") == ([0, 1, 4, 5] if boundary is enum.STRICT else None)


def test_a_listed_integer_key_may_have_leading_zeros():
    pattern = keys_of(choice([-3, 0, 10]), dict)["propertyNames"]["pattern"]
    texts = [f"{sign}{zeros}{number}" for sign in ("", "-") for zeros in ("", "00") for number in range(120)]
    assert [it for it in texts if re.search(pattern, it)] == [it for it in texts if int(it) in (-3, 0, 10)]


@pytest.mark.parametrize(
    ("listed", "written"), [([1, 20], "default=msgspec.UNSET"), (["0100-01-02", "never"], "default='0100-01-02'")]
)
def test_a_stub_keeps_a_text_as_default_only_if_its_type_has_that_text(listed, written):
    other = {"type": "string", "format": "date"} if listed[0] == 1 else {"type": "null"}
    field = {"anyOf": [{"enum": listed}, other], "default": "0100-01-02"}
    document = {key: {} for key in ("tasks", "streams", "services", "actors")}
    assert written in to_python(document | {"$defs": {"Order": {"properties": {"due": field}}}})
