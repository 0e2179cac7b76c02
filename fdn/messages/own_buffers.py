"""Copies the changeable buffers of a result that is encoded later, so that its handler may refill them."""

import copy
from typing import Any, Final

from fdn.errors import BadRequest
from fdn.messages.attachments import BUFFERS, PartExtractor
from fdn.messages.payloads import coded_copy
from fdn.messages.unset_fields import is_model_instance
from fdn.transports.buffer_ownership import can_change
from fdn.values.arrays import is_array
from fdn.values.codecs import TENSOR, Codec

__all__ = ("with_own_buffers",)

_SCANNED_MAX: Final = 128  # values of one result that are searched; few, because small results are searched too


def with_own_buffers(value: Any) -> Any:
    """Return `value` with a copy of each changeable array and buffer, for a result that is encoded later."""
    return _BufferCopier().replace_parts(value)


class _BufferCopier(PartExtractor):
    """The traversal of `PartExtractor`, which replaces each changeable buffer or array with a copy."""

    def __init__(self) -> None:
        self._left = _SCANNED_MAX

    def replace_parts(self, value: Any) -> Any:
        if is_array(value):
            return value.copy("K") if can_change(value) else value
        if type(value) is memoryview:
            return memoryview(value.tobytes()) if can_change(value) else value
        if type(value) in BUFFERS:
            return copy.copy(value)
        if is_model_instance(value):
            return self._replace_in_fields(value, tuple(vars(value)), object.__setattr__)
        # The base class returns a changed tuple as a list, so the type is restored.
        copied = super().replace_parts(value)
        return tuple(copied) if type(value) is tuple else copied

    def _replace_in_coded(self, value: Any, codec: Codec) -> Any:
        try:
            form = codec.form_of(value)
            if (own := self.replace_parts(form)) is form:
                return value
            # A decoder expects its form as received, such as a record as a dict. A tensor's form is that already.
            return codec.value_of(own) if codec.name == TENSOR else coded_copy(value)
        except TypeError, BadRequest:  # the encoding reports it, with the path
            return value
