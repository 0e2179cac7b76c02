"""The decorators are invisible at run time. tests/docs/typed_verbs.py checks their static types."""

import pytest

from fdn.client.verb_types import returns_object, returns_result


@pytest.mark.parametrize("decorator", [returns_object, returns_result])
def test_a_marked_verb_is_the_same_function(decorator):
    assert decorator(len) is len
