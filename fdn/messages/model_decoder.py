"""A decoder for types that involve pydantic, whose input msgspec cannot read alone.

`fdn.messages.stand_ins` gives pydantic its parts of the type. A typed decoder sees neither the marks of unset fields
(`fdn.values.unset_marks`) nor the aliases of a stored pydantic dataclass. Such input is decoded to plain values first,
and then converted. All other input, and every other type, keeps msgspec's one pass.

`decode_trimmed` lets msgspec find the marks, and visits only the models. A value with a secret, or with a model that
its annotation does not name, needs the search of `copy_marks` instead.
"""

import contextlib
import functools
import operator
import re
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec
import msgspec.inspect as kinds

from fdn.messages.pydantic_models import BUILTINS, is_model, load_marked, load_model, load_trimmed
from fdn.messages.stand_ins import Rewriter
from fdn.messages.type_descriptions import alias_paths, describe, types_in
from fdn.messages.unset_fields import BinaryKeys, Trimmer, trimmer_of
from fdn.values.unset_marks import copy_marks, may_have_marks, with_binary_keys

__all__ = ("ModelDecoder",)

_TWO_PATHS: Final = re.compile(r" - at `\$([^`]*)` - at `\$([^`]*)`$")


class ModelDecoder:
    """Wraps a msgspec decoder. `checks` and `may_note` are those of `fdn.messages.payloads.decoder_of`.

    Args:
        completion_of: Returns the function that completes the decoded values of a type, or None.

    Attributes:
        type: The type with its stand-ins, which msgspec decodes.
        has_models: Whether pydantic decodes a part of the type.
        is_needed: Whether the type has such a part, or a pydantic dataclass with aliases.
    """

    def __init__(
        self, decoder: Any, completion_of: Callable[[Any], Any], checks: bool, may_note: Callable[[], bool]
    ) -> None:
        self._completion_of = completion_of
        self._is_json = isinstance(decoder, msgspec.json.Decoder)
        self._options: dict[str, Any] = {"str_keys": True} if self._is_json else {"builtin_types": BUILTINS}
        self._options["dec_hook"] = load_marked if decoder.dec_hook is load_model else decoder.dec_hook
        self.type = Rewriter(self._converter_of, checks, may_note).for_msgspec(decoder.type)
        hooks = {key: getattr(decoder, key) for key in ("dec_hook", "ext_hook") if hasattr(decoder, key)}
        self._decoder = type(decoder)(self.type, **hooks)
        self._description = describe(decoder.type)
        types = [*types_in(self._description)]
        # By the `id` of a pydantic dataclass's type. In new input, pydantic reads the aliases.
        self._aliases = {} if checks else {id(it): paths for it in types if (paths := alias_paths(it))}
        self.has_models = self.type is not decoder.type or any(is_model(getattr(it, "cls", None)) for it in types)
        self.is_needed = self.has_models or bool(self._aliases)
        self._decode_plain = msgspec.msgpack.Decoder(ext_hook=hooks.get("ext_hook")).decode
        self._is_model = is_model(self.type)
        self._annotation = decoder.type
        self._is_trimmed = self.has_models and decoder.dec_hook is load_model and not self._aliases

    def decode(self, data: Any) -> Any:
        if self._aliases or may_have_marks(data):
            if self._is_json:
                plain = msgspec.json.decode(data)
                data = msgspec.json.encode(plain) if self.prepare(b"", plain) else data
            elif (value := self.decode_trimmed(data)) is not msgspec.NODEFAULT:
                return value
            else:
                plain = self._decode_plain(data)
                is_renamed = self.prepare(data, plain)
                try:
                    return self.convert(plain)
                except ValueError:  # the typed decoder also accepts `msgspec.Raw`, and provides the error message
                    if is_renamed:
                        raise
        try:
            return self._decoder.decode(data)
        except msgspec.ValidationError as error:
            raise _with_one_path(error) from error.__cause__

    def decode_trimmed(self, packed: Any, restore: Callable[[Any], Any] | None = None) -> Any:
        """Decode a valid value whose marks all belong to the models of the type. Otherwise return `NODEFAULT`."""
        if not self._is_trimmed:
            return msgspec.NODEFAULT
        packed, count = with_binary_keys(packed)
        keys = BinaryKeys()
        try:
            plain = self._trim(self._decode_plain(packed), keys.omit)
            if keys.count == count:
                load = load_trimmed if keys.has_marks else load_model
                plain = restore(plain) if restore else plain
                if self._is_model:
                    return load(self.type, plain)
                return msgspec.convert(plain, self.type, builtin_types=BUILTINS, dec_hook=load)
        except ValueError, TypeError:
            pass  # the search of `copy_marks` has the exact value, and the error
        return msgspec.NODEFAULT

    @functools.cached_property
    def _trim(self) -> Trimmer:
        return trimmer_of(self._annotation)  # late, because a class may be unfinished

    def prepare(self, packed: Any, plain: Any) -> bool:
        """Give a plain value its marks, and its fields' own names. Return whether it had an alias."""
        if self.has_models and may_have_marks(packed):
            copy_marks(packed, plain)
        return bool(self._aliases) and self._rename(self._description, plain) > 0

    def convert(self, plain: Any) -> Any:
        try:
            return msgspec.convert(plain, self.type, **self._options)
        except msgspec.ValidationError as error:
            raise _with_one_path(error) from error.__cause__

    def _converter_of(self, kind: Any) -> Callable[[Any], Any]:
        completion = functools.cache(lambda: self._completion_of(kind))  # late, because `kind` may be unfinished

        def convert(plain: Any) -> Any:
            try:
                value = msgspec.convert(plain, kind, **self._options)
            except msgspec.ValidationError as error:  # msgspec adds the outer path only to another class of error
                raise ValueError(str(_with_one_path(error))) from None
            return complete(value) if (complete := completion()) else value

        return convert

    def _rename(self, kind: Any, value: Any) -> int:
        """Copy the value of each alias to its field's name, unless that name is present. Return their number."""
        if type(value) not in (dict, list):
            return 0
        count = 0
        for name, path in self._aliases.get(id(kind), ()):
            if type(value) is dict and name not in value:
                with contextlib.suppress(LookupError, TypeError):
                    value[name] = functools.reduce(operator.getitem, path, value)
                    count += 1
        return count + sum(self._rename(inner, item) for inner, item in _parts(kind, value))


def _with_one_path(error: msgspec.ValidationError) -> msgspec.ValidationError:
    """Join the path within a stand-in to the path of that stand-in."""
    return msgspec.ValidationError(_TWO_PATHS.sub(r" - at `$\2\1`", str(error)))


def _parts(kind: Any, value: Any) -> Iterable[tuple[kinds.Type, Any]]:
    """Return the parts of a plain map or array, each with its type."""
    match kind, value:
        case kinds.Metadata(), _:
            return [(kind.type, value)]
        case kinds.UnionType(), _:
            return [(it, value) for it in kind.types]
        case kinds.CollectionType(), list():
            return [(kind.item_type, it) for it in value]
        case kinds.TupleType(), list():
            return zip(kind.item_types, value, strict=False)
        case kinds.DictType() | kinds.FrozenDictType(), dict():
            return [(kind.value_type, it) for it in value.values()]
    fields = getattr(kind, "fields", ())
    tag = getattr(kind, "tag", None)
    if type(value) is list:
        # an array-like Struct; skip its tag, if it has one
        return zip((it.type for it in fields), value[tag is not None :], strict=False)
    is_meant = tag is None or value.get(kind.tag_field, tag) == tag
    return [(it.type, value.get(it.encode_name)) for it in fields if is_meant]
