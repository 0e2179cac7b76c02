import math

import msgspec
import pytest

from fdn.errors import BadRequest
from fdn.runtime.control.request_fields import bounded, bytes_of, read


class Look(msgspec.Struct):
    key: str = ""


def test_fields_are_converted():
    assert (read(None, Look), read({"key": "a"}, Look)) == (Look(), Look("a"))
    assert (bytes_of("ä"), bounded(2.0), bounded(86_400.0)) == (b"\xc3\xa4", 2.0, 3600.0)


@pytest.mark.parametrize("call", [(read, {"key": 1}, Look), (bytes_of, 1), (bounded, 0), (bounded, math.nan)])
def test_a_field_that_does_not_fit_is_a_bad_request(call):
    with pytest.raises(BadRequest):
        call[0](*call[1:])
