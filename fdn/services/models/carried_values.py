"""The inputs and results of models between routers and replicas.

A router passes them on encoded. Decoding without their class would drop their notes and marks.
"""

from typing import Any, Final, TypeVar

import msgspec

from fdn.messages.payloads import decode, decoder_for, received_form
from fdn.services.models.requests import Inference, InferenceReply
from fdn.transports.parcel import Body, Parcel

__all__ = ("body_of", "read_message")

_M = TypeVar("_M", Inference, InferenceReply)
_encode: Final = msgspec.msgpack.Encoder().encode


def body_of(message: Inference | InferenceReply, value: Any) -> Body:
    """Return the body of a message with `value`, a body from `encode_value`, whose attachments it takes over."""
    if type(value := received_form(value)) is not Parcel:
        return msgspec.Raw(_encode(msgspec.structs.replace(message, value=value)))
    return Parcel(msgspec.Raw(_encode(msgspec.structs.replace(message, value=value.body))), value.attachments)


def read_message(body: Body, kind: type[_M]) -> _M:
    """Decode a message, and leave its `value` a body.

    Raises:
        BadRequest: The body is no such message.
    """
    if type(body) is not Parcel:
        plain: _M = decode(body, decoder_for(kind))
        return plain
    message: _M = decode(body.body, decoder_for(kind))
    return msgspec.structs.replace(message, value=Parcel(message.value, body.attachments))
