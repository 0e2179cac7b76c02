"""The codecs of this process. A *codec* converts the values of one class to a *form* that fdn carries, and back.

The form travels, and its type note holds the codec's name. A receiver looks that name up here, and imports nothing.
"""

import contextvars
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from fdn.values.imported_modules import imported

__all__ = ("PROTOBUF", "TENSOR", "Codec", "Forms", "add", "codec_named", "codec_of", "known_forms", "registered")

TENSOR: Final = "torch.Tensor"
PROTOBUF: Final = "protobuf:"  # followed by the full name of a message

type Forms = dict[int, tuple[Any, Any]]  # values and their forms, by the value's `id`

# The parts of the value that is being sent, so that an encoder runs once for each.
known_forms: Final[contextvars.ContextVar[Forms]] = contextvars.ContextVar("known_forms")


class Codec(NamedTuple):
    """The name of a class on the wire, with the program's two conversions."""

    name: str
    cls: type
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]

    def form_of(self, value: Any) -> Any:
        """Return the form of a value.

        Raises:
            TypeError: The encoder has raised.
        """
        known = known_forms.get({})
        if id(value) not in known:
            try:
                known[id(value)] = value, self.encode(value)
            except Exception as error:  # it must fail this message only
                raise TypeError(f"the codec {self.name} cannot encode it: {_reason(error)}") from error
        return known[id(value)][1]

    def value_of(self, form: Any) -> Any:
        """Return the value of a form.

        Raises:
            ValueError: The decoder has raised, or has returned another class.
        """
        try:
            value = self.decode(form)
        except Exception as error:
            raise ValueError(f"the codec {self.name} cannot decode it: {_reason(error)}") from error
        if not isinstance(value, self.cls):
            raise ValueError(f"the codec {self.name} returns a {type(value).__name__}")
        return value


_by_class: Final[dict[type, Codec]] = {}
_by_name: Final[dict[str, Codec]] = {}


def add(codec: Codec) -> None:
    """Encode the codec's class with it, and decode its name with it."""
    _by_class[codec.cls] = _by_name[codec.name] = codec


def registered() -> list[Codec]:
    """Return the program's codecs. Of a class with several names, the one that encodes it comes last."""
    return sorted(_by_name.values(), key=lambda it: _by_class[it.cls] is it)


def codec_of(cls: Any) -> Codec | None:
    """Return the codec of exactly this class, or None."""
    if not isinstance(cls, type):
        return None
    if (codec := _by_class.get(cls)) is not None:
        return codec
    if (torch := imported("torch")) is not None and cls in (torch.Tensor, torch.nn.Parameter):
        from fdn.values.tensors import tensor_form, tensor_of

        codec = _by_class[cls] = Codec(TENSOR, torch.Tensor, tensor_form, tensor_of)
    elif _is_protobuf(cls):
        codec = _by_class[cls] = Codec(PROTOBUF + cls.DESCRIPTOR.full_name, cls, _serialized, cls.FromString)  # type: ignore[attr-defined]
    return codec


def codec_named(name: str) -> Codec | None:
    """Return the codec with this name, or None. A built-in codec exists once the program has imported its class."""
    if (codec := _by_name.get(name)) is not None:
        return codec
    if name == TENSOR:
        return codec_of(getattr(imported("torch"), "Tensor", None))
    if name.startswith(PROTOBUF) and (pools := imported("google.protobuf.descriptor_pool")) is not None:
        from google.protobuf.message_factory import GetMessageClass

        try:
            return codec_of(GetMessageClass(pools.Default().FindMessageTypeByName(name.removeprefix(PROTOBUF))))
        except KeyError:
            return None
    return None


def _is_protobuf(cls: Any) -> bool:
    base = getattr(imported("google.protobuf.message"), "Message", ())
    return issubclass(cls, base) and cls.DESCRIPTOR is not None  # the base class describes no message


def _serialized(message: Any) -> bytes:
    # Equal messages must give equal bytes, because tasks and steps are compared by their arguments.
    return message.SerializeToString(deterministic=True)  # type: ignore[no-any-return]


def _reason(error: Exception) -> str:
    from fdn.values.redaction import redacted  # imported late, for a client's start

    return redacted(str(error) if type(error) in (TypeError, ValueError) else repr(error))
