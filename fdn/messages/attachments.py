"""The large parts of a payload: extracted from a value before it is encoded, and put back when it is decoded.

A part is a buffer (`bytes`, `bytearray`, `memoryview`, `array.array`) or a numpy array of at least `ATTACHED_BYTES_MIN`
bytes. It travels as an attachment (`fdn.transports.parcel`). Smaller ones stay in the MessagePack.

The type that a receiver gets does not depend on the size: it is `bytes`, or the annotated type. Only a `memoryview` and
an array are views of the received data, without a copy.
"""

import array
import copy
import dataclasses
import functools
import re
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar

import msgspec

from fdn.messages.blob import Blob
from fdn.messages.blob_reference import EXT_BLOB, pack_reference, unpack_reference
from fdn.messages.encoding import array_ext, to_encodable
from fdn.messages.type_descriptions import describe, types_in
from fdn.transports.buffer_ownership import writable
from fdn.transports.parcel import ATTACHED_BYTES_MIN, EXT_ARRAY, EXT_BUFFER, Buffer, Parcel, attachment_taker, index_of
from fdn.values.arrays import is_array, rebuild
from fdn.values.codecs import TENSOR, Codec, codec_of
from fdn.values.dtypes import is_extended
from fdn.values.type_notes import EXT_NOTED

__all__ = (
    "BUFFERS",
    "PartExtractor",
    "TooLarge",
    "contiguous",
    "encode_hook",
    "on_ext",
    "on_ext_writable",
    "pack",
    "unpack",
)

_ATTACHMENTS_MAX: Final = 60  # for one payload; further parts stay in the MessagePack. The wire allows 64.
# values of one payload that are searched for parts, so that a million numbers cost no time
_SCANNED_MAX: Final = 4096
_names_tensor: Final = re.compile(re.escape(TENSOR.encode())).search
_plain = msgspec.msgpack.Decoder()
_viewing = msgspec.msgpack.Decoder(tuple[Any, Any, Any, memoryview | int])
_BUFFER_TYPES: Final = (memoryview, bytes, Any)
# The `take` of a body without attachments.
_NOTHING: Final = attachment_taker(())
BUFFERS: Final = (bytes, bytearray, memoryview, array.array)

T = TypeVar("T")


class TooLarge(Exception):
    """Raised by `encode_hook` for a value with a large part, which the caller must encode with `pack` instead."""


def encode_hook(value: Any) -> Any:
    """The `enc_hook` of the fast path: convert a value that msgspec does not know into one that it does.

    Raises:
        TooLarge: The value is an array that must become an attachment.
        TypeError: The value cannot be sent.
    """
    if (is_array(value) or type(value) is array.array) and _size(value) >= ATTACHED_BYTES_MIN:
        raise TooLarge
    if type(value) is Blob:
        return msgspec.msgpack.Ext(EXT_BLOB, pack_reference(value.reference))
    return to_encodable(value)


def pack(value: Any) -> msgspec.Raw | Parcel:
    """Encode a value. Return a `Parcel` with its large parts as attachments, or plain MessagePack if it has none.

    Raises:
        TypeError, ValueError, OverflowError, RecursionError: The value holds something that cannot be sent.
    """
    packing = PartExtractor()
    if type(value) in BUFFERS:
        view = _octets(value)
        if len(view) >= ATTACHED_BYTES_MIN:
            return Parcel.of_buffer(view)
    body = msgspec.Raw(msgspec.msgpack.Encoder(enc_hook=packing.encode_hook).encode(packing.replace_parts(value)))
    return Parcel(body, packing.attachments) if packing.attachments else body


def unpack(parcel: Parcel, decoder: "msgspec.msgpack.Decoder[T]") -> T:
    """Decode a parcel as the decoder's type.

    Raises:
        ValueError, TypeError, RecursionError: The parcel does not match the type, or violates the specification.
    """
    kind: Any = decoder.type
    # The buffer, if the whole payload is one buffer; otherwise None.
    only = parcel.only
    if only is not None and kind in _BUFFER_TYPES:
        return memoryview(only).toreadonly() if kind is memoryview else bytes(only)  # type: ignore[return-value]
    # A tensor is always writable, so it needs a copy of any memory that another reader may see.
    takes_memory = parcel.has_one_reader and _names_tensor(parcel.body)
    take = attachment_taker([*map(writable if takes_memory else _read_only, parcel.attachments)])
    wants_views = _wants_views(kind)

    def on_part(code: int, data: memoryview) -> Any:
        if code == EXT_BUFFER:
            part = take(index_of(data))
            return memoryview(part).toreadonly() if wants_views else bytes(part)
        return _read_noted(data, on_part) if code == EXT_NOTED else on_ext(code, data, take)

    decode = msgspec.msgpack.Decoder(ext_hook=on_part).decode
    return decode(parcel.body) if kind is Any else decoder.decode_with(decode, parcel.body)  # type: ignore[attr-defined, no-any-return]


def on_ext(code: int, data: memoryview, take: Callable[[int], Buffer] = _NOTHING) -> Any:
    """The `ext_hook` of all payload decoders: decode arrays, blobs and noted values. Others stay an `Ext`.

    Raises:
        ValueError: The extension is an invalid array or blob reference, or names a missing attachment.
    """
    if code == EXT_NOTED:
        return _read_noted(data, on_ext)
    if code == EXT_ARRAY:
        match (_plain if len(data) < ATTACHED_BYTES_MIN or is_extended(data) else _viewing).decode(data):
            case [dtype, shape, order, memoryview() as inside]:
                own = rebuild(dtype, shape, order, inside).copy("K")  # it owns its memory, which a tensor can take
                own.setflags(write=False)
                return own
            case [dtype, shape, order, bytes(inside)]:
                return rebuild(dtype, shape, order, inside)
            case [dtype, shape, order, int(index)]:
                return rebuild(dtype, shape, order, take(index))
        raise ValueError("an array that is not dtype, shape, order and data")
    if code == EXT_BUFFER:
        raise ValueError("an attachment that did not come")
    if code == EXT_BLOB:
        return Blob(unpack_reference(data))
    return msgspec.msgpack.Ext(code, bytes(data))


def on_ext_writable(code: int, data: memoryview) -> Any:
    """Do `on_ext` for data that its reader owns: each array is a writable copy."""
    value = _read_noted(data, on_ext_writable) if code == EXT_NOTED else on_ext(code, data)
    # "K" keeps the array's memory layout.
    return value.copy("K") if code == EXT_ARRAY else value


def _read_noted(data: memoryview, ext_hook: Callable[[int, memoryview], Any]) -> Any:
    import fdn.messages.restorers  # imported late: many programs send only plain values

    return fdn.messages.restorers.read_noted(data, ext_hook)


def contiguous(value: Any) -> Any:
    """Return `value` with a copy of each memoryview that is not contiguous."""
    return PartExtractor(attachments_max=0).replace_parts(value)


class PartExtractor:
    """The extraction of one value's large parts. `attachments` collects them.

    It takes two passes. msgspec encodes `bytes`, `bytearray` and `memoryview` itself, without calling a hook. So
    `replace_parts` first replaces the large buffers, within the search limit. msgspec then passes each numpy array to
    `encode_hook`, wherever it is. A part that neither pass attaches stays in the MessagePack, which costs a copy.
    """

    def __init__(self, attachments_max: int = _ATTACHMENTS_MAX) -> None:
        self._attachments_max = attachments_max
        # An extension in the MessagePack names an attachment by its index in this list.
        self.attachments: list[Buffer] = []
        # The number of values that may still be searched.
        self._left = _SCANNED_MAX

    def replace_parts(self, value: Any) -> Any:
        """Return `value` with an extension in place of each large buffer. Containers without one are not copied."""
        self._left -= 1
        kind = type(value)
        if kind in BUFFERS:
            view = _octets(value)
            if len(view) < ATTACHED_BYTES_MIN or len(self.attachments) >= self._attachments_max:
                return value if kind is not memoryview else view
            return msgspec.msgpack.Ext(EXT_BUFFER, self._attach(view).to_bytes(2, "big"))
        if self._left <= 0 or kind in (int, str, float, bool, type(None)):
            return value
        if kind is dict:
            return self._replace_in_items(value, value.items())
        if kind is list or kind is tuple:
            return self._replace_in_items(value, enumerate(value))
        if isinstance(value, msgspec.Struct):
            names = value.__struct_fields__
            return self._replace_in_fields(value, names, msgspec.structs.force_setattr)
        if getattr(kind, "_PLAIN", None) is dict:  # a typed listing of the key-value store
            return self.replace_parts(dict(value))
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            names = tuple(field.name for field in dataclasses.fields(value))
            return self._replace_in_fields(value, names, object.__setattr__)
        if (codec := codec_of(kind)) is not None:
            return self._replace_in_coded(value, codec)
        return value

    def encode_hook(self, value: Any) -> Any:
        """Act as the module's `encode_hook`, but turn large arrays into attachments."""
        if is_array(value) and value.nbytes >= ATTACHED_BYTES_MIN and len(self.attachments) < self._attachments_max:
            return array_ext(value, self._attach)
        if is_array(value) or type(value) is array.array:
            return to_encodable(value)  # a large one was extracted earlier, unless there are too many attachments
        return encode_hook(value)

    def _replace_in_coded(self, value: Any, codec: Codec) -> Any:
        return self.replace_parts(codec.form_of(value))

    def _replace_in_items(self, value: Any, items: Iterable[tuple[Any, Any]]) -> Any:
        changed: dict[Any, Any] = {}
        for key, item in items:
            if self._left <= 0:
                break
            replaced = self.replace_parts(item)
            if replaced is not item:
                changed[key] = replaced
        if not changed:
            return value
        if type(value) is dict:
            return {**value, **changed}  # the order of keys stays
        return [changed.get(at, item) for at, item in enumerate(value)]

    def _replace_in_fields(self, value: Any, names: tuple[str, ...], put: Callable[[Any, str, Any], None]) -> Any:
        copied: Any = None
        for name in names:
            item = getattr(value, name, None)
            replaced = self.replace_parts(item)
            if replaced is not item:
                copied = copied if copied is not None else copy.copy(value)
                put(copied, name, replaced)
        return value if copied is None else copied

    def _attach(self, part: Buffer) -> int:
        self.attachments.append(part)
        return len(self.attachments) - 1


def _read_only(part: Buffer) -> Buffer:
    return part.toreadonly() if type(part) is memoryview else part


def _size(value: Any) -> int:
    return len(value) * value.itemsize if type(value) is array.array else int(value.nbytes)


def _octets(value: Any) -> Buffer:
    """Return a flat byte view of a buffer. Copy the buffer only if it is not contiguous."""
    if type(value) is bytes:
        return value
    view = memoryview(value)
    return view.cast("B") if view.c_contiguous and view.nbytes else memoryview(view.tobytes())


@functools.lru_cache(maxsize=1024)
def _wants_views(kind: Any) -> bool:
    """Return whether a type contains `memoryview`, which requests the received data without a copy."""
    return any(isinstance(it, msgspec.inspect.MemoryViewType) for it in types_in(describe(kind)))
