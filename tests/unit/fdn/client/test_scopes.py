import asyncio
import contextvars
from unittest import mock

import pytest

import fdn
from fdn.client.codec import Meta
from fdn.client.scopes import enter, meta_of, within_deadline
from fdn.testing import virtual


@virtual
async def test_a_timeout_shrinks_to_the_deadline():
    assert within_deadline("a", None, 5) is None
    with fdn.deadline(3):
        assert [within_deadline("a", each, 2) for each in (None, "1s", 9)] == pytest.approx([2, 1, 3])
        await asyncio.sleep(4)
        with pytest.raises(fdn.DeadlineExceeded, match="nothing was sent"):
            within_deadline("a", None, 5)


def test_a_handler_passes_on_its_trace():
    def handle():
        enter({Meta.TRACE: [b"t" * 16, b"s" * 8, 1]})
        span = fdn.current_span()
        assert span.parent_id == (b"s" * 8).hex()
        assert meta_of(mock.Mock(), None, 0) == {Meta.TRACE: (b"t" * 16, bytes.fromhex(span.span_id), 1)}

    contextvars.copy_context().run(handle)
    assert meta_of(mock.Mock(), None, 0) == {}
