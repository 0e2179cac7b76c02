"""The paths of a `Config` class, and the conversions between the three forms of a value.

- A *written* value is the input from a program, file or command line. It may be text such as "250ms".
- A *stored* value is validated, plain JSON data. It is sealed (marked as a secret) if its type contains `Secret`.
- A *typed* value is the immutable Python object that a snapshot holds.
"""

import contextlib
import dataclasses
import logging
import math
import os
import pathlib
import re
import types
import typing
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec
import msgspec.inspect

from fdn.errors import ConfigError, Denied
from fdn.keys.sealed_secrets import MASK, is_sealed, seal, unseal
from fdn.messages.read_back import ChangedValue, check_read_back
from fdn.messages.type_descriptions import RecordType, types_in
from fdn.services.config.declaration import Config, Secret, declared_subclasses, frozen
from fdn.values import annotations
from fdn.values.redaction import redacted
from fdn.values.text import split_list, unquote
from fdn.values.units import parse_duration, parse_long_duration, parse_number, parse_share, parse_size

__all__ = ("ConfigField", "ConfigSchema", "imported_sections", "plain")

_log = logging.getLogger(__name__)
_BOOLEANS: Final = dict.fromkeys(("1", "true", "yes", "on"), True) | dict.fromkeys(("0", "false", "no", "off"), False)
# a trailing ` # comment` in written text; it is not stripped from a secret
_COMMENT: Final = re.compile(r"""\s#\s[^"'#]*$""")
# Words in a field's name that decide whether "6M" may mean months.
_LONG_DURATION_WORDS: Final = re.compile(
    r"keep|retain|retention|expir|history|lifetime|valid|trial|period|(\b|_)(age|ttl)(\b|_)"
)
_SHORT_DURATION_WORDS: Final = re.compile(r"timeout|deadline|delay|wait|pause|backoff|poll|retry|latency")
_OPTIONS: Final = ("unit", "eventual", "per_node", "never_take_back", "description")
_CONVERSION_ERRORS: Final = (ValueError, TypeError, OverflowError, RecursionError, msgspec.MsgspecError)


class ConfigField:
    """The type of one path, with the parsing and validation of its values.

    Attributes:
        metadata: The type, bounds and options, as `fdn config explain` shows them.
    """

    def __init__(self, path: str, annotation: Any) -> None:
        self._path = path
        self._annotation = annotation
        name = path.rpartition(".")[2]
        is_duration = name.endswith("_s") and not name.endswith("_per_s")
        unit = "s" if is_duration else "bytes" if "bytes" in name.split("_") else ""
        info = msgspec.inspect.type_info(annotation)
        # searching the `repr` finds `Secret` at any depth of the type
        self.metadata: dict[str, Any] = {"secret": repr(Secret) in repr(info)}
        self._is_optional = False
        # Whether a value may change on its way through JSON: under `Any`, as a subclass, or by a `__post_init__`.
        self._may_change = any(isinstance(it, msgspec.inspect.AnyType | RecordType) for it in types_in(info))
        # unwrap `Annotated` and unions down to the first type that is not None, and collect the options on the way
        while isinstance(info, msgspec.inspect.Metadata | msgspec.inspect.UnionType):
            if isinstance(info, msgspec.inspect.UnionType):
                self._is_optional |= info.includes_none
                info = next(each for each in info.types if not isinstance(each, msgspec.inspect.NoneType))
                continue
            given = (info.extra or {}) | (info.extra_json_schema or {})
            self.metadata |= {key: given[key] for key in _OPTIONS if given.get(key)}
            info = info.type
        # the class's name, or msgspec's: `IntType` gives "int", and `VarTupleType` gives "tuple"
        self.metadata["type"] = (
            getattr(info, "cls", type(info)).__name__.removesuffix("Type").removeprefix("Var").lower()
        )
        self.metadata |= {key: it for key in ("gt", "ge", "lt", "le") if (it := getattr(info, key, None)) is not None}
        if isinstance(info, msgspec.inspect.LiteralType):
            self.metadata["choices"] = list(info.values)
        elif isinstance(info, msgspec.inspect.EnumType):
            self.metadata["choices"] = [each.value for each in info.cls]
        if unit and self.metadata["type"] in ("int", "float"):
            self.metadata.setdefault("unit", unit)

    def to_written(self, value: Any) -> Any:
        """Return a program's value as JSON data.

        Raises:
            ConfigError: The value would not read back equal.
        """
        written = plain(value)
        if self._may_change and written != value:
            self._check_read_back(value, written)
        return written

    def _check_read_back(self, value: Any, written: Any) -> None:
        try:
            check_read_back(value, self._convert(written), self._path)
        except ChangedValue as error:
            # The path within a secret may hold a part of it.
            message = f"{self._path} would not read back equal" if self.metadata["secret"] else str(error)
            raise ConfigError(message, hint=error.remedy, key=self._path) from None
        except _CONVERSION_ERRORS:
            pass  # `to_stored` reports a value that does not fit

    def to_stored(self, written: Any, *, is_default: bool = False, is_lenient: bool = False) -> Any:
        """Validate a written value, and return its stored form. Text is parsed if the type does not accept it as it is.

        With `is_lenient`, the value may be meant for another version of the class: unknown fields are only logged.

        Raises:
            ConfigError: The value does not fit the type.
        """
        is_secret = self.metadata["secret"] or is_sealed(written)
        try:
            value = unseal(written)
            if is_secret and value == MASK:
                raise ConfigError(f"{self._path}: {MASK} is the mask of a secret", hint="give the secret itself")
            if (
                written == "null"
                and self._is_optional
                and not (is_default or "null" in self.metadata.get("choices", ()))
            ):
                value = None
            try:
                typed = self._convert(value)
            except msgspec.ValidationError:
                # a timedelta also accepts a number of seconds
                if not isinstance(value, str) and self.metadata["type"] != "timedelta":
                    raise
                value = self._parse(unquote(str(value) if is_secret else _COMMENT.sub("", str(value))))
                typed = self._convert(value)
            for name in () if is_default else _unknown_fields(value, typed):
                if not is_lenient:
                    raise ValueError(f"there is no field {name}")
                _log.warning("%s: there is no field %s; it is ignored", self._path, MASK if is_secret else name)
            value = plain(typed)
            if self._may_change:
                self._check_read_back(typed, value)
            # NaN and infinity do not survive JSON
            if not is_default and msgspec.json.decode(msgspec.json.encode(value)) != value:
                raise ValueError("expected a finite number")
        except _CONVERSION_ERRORS as error:
            raise self._validation_error(written, error) from None
        return seal(value) if is_secret else value

    def patched(self, stored: Any, names: Sequence[str], written: Any) -> Any:
        """Return the stored value of a dataclass or `Struct`, with the nested field `names` replaced.

        A value that is None starts from the type's defaults.

        Raises:
            KeyError: The type has no field with these names.
            ConfigError: The value does not fit the field.
        """
        record = _record_of(self._annotation)
        hints = annotations.hints_of(record) if record else {}
        name = {each.lower(): each for each in hints}[names[0].lower()]
        inner, fields = ConfigField(f"{self._path}.{name}", hints[name]), dict(unseal(stored) or {})
        value = inner.patched(fields.get(name), names[1:], written) if names[1:] else inner.to_stored(written)
        return fields | {name: unseal(value)}

    def to_typed(self, stored: Any) -> Any:
        """Return the immutable value that a snapshot holds.

        Raises:
            ConfigError: The value does not fit the type.
        """
        if stored == MASK and self.metadata["secret"]:
            return Secret(MASK)
        try:
            return frozen(self._convert(unseal(stored)))
        except _CONVERSION_ERRORS as error:
            raise self._validation_error(stored, error) from None

    def _convert(self, value: Any) -> Any:
        return msgspec.convert(value, self._annotation, dec_hook=_decode, str_keys=True)

    def _parse(self, text: str) -> Any:
        """Parse text by the field's type and unit, such as "on", "250ms", "8MiB", "20%" or JSON."""
        kind, unit = self.metadata["type"], self.metadata.get("unit")
        if text.lower() in ("null", "none"):
            return None
        if kind == "bool":
            return _BOOLEANS.get(text.lower(), text)
        if kind == "timedelta":
            # an ISO 8601 duration, which msgspec converts to a timedelta
            return f"PT{self._seconds(text):f}S"
        with contextlib.suppress(msgspec.DecodeError):
            value = msgspec.json.decode(text)
            if isinstance(value, list) or kind not in ("list", "tuple", "set", "frozenset"):
                return value
        if kind in ("int", "float"):
            if unit == "bytes":
                return parse_size(text)
            if re.fullmatch(r"[+-]?[0-9]+(_[0-9]+)*", text):  # parsing through a float would round a large integer
                return int(text)
            number = self._seconds(text) if unit else self._percent(text) if "%" in text else parse_number(text)
            # infinity stands for the field's upper bound, and a whole number becomes an int
            return self.metadata.get("le", number) if number == math.inf else int(number) if number % 1 == 0 else number
        if text.startswith(("[", "{")):
            raise ValueError("expected JSON, with double quotes around strings")
        if kind in ("list", "tuple", "set", "frozenset"):
            return plain(msgspec.convert(split_list(text), self._annotation, dec_hook=_decode, strict=False))
        return text

    def _seconds(self, text: str) -> float:
        """Parse a duration. For a field that may last months, "6M" is refused as ambiguous."""
        name = self._path.rpartition(".")[2]
        is_long = not _SHORT_DURATION_WORDS.search(name) and (
            self.metadata["type"] == "timedelta" or _LONG_DURATION_WORDS.search(name)
        )
        may_be_months = is_long and self.metadata.get("le", self.metadata.get("lt", math.inf)) >= 28 * 86_400
        return parse_long_duration(text) if may_be_months else parse_duration(text)

    def _percent(self, text: str) -> float:
        """Read 20% as 20 or as 0.2, by the field's name and upper bound."""
        high = self.metadata.get("le", self.metadata.get("lt"))
        if high == 100 or (high != 1 and re.search(r"[._](percent|percentage|pct)(_\w*)?$", self._path)):
            return parse_number(text.removesuffix("%"))
        if self.metadata["type"] == "float" and (high is None or high <= 1):
            return parse_share(text)
        raise ValueError("expected a number without %, because the field is neither a share nor a percentage")

    def _validation_error(self, value: Any, error: Exception) -> ConfigError:
        if self.metadata["secret"] or is_sealed(value):  # the error's own text may quote the value
            return ConfigError(f"{self._path} = {MASK}: expected a valid {self.metadata['type']}", key=self._path)
        why = (
            f"expected one of {self.metadata['choices']}" if "choices" in self.metadata else str(error).replace("`", "")
        )
        return ConfigError(f"{self._path} = {value!r:.100}: {why[:1].lower()}{why[1:200]}", key=self._path)


class ConfigSchema:
    """The fields of a `Config` class and their stored defaults, by path.

    Attributes:
        groups: The class itself and each nested `Config` class, by path.

    Raises:
        ConfigError: The class is no `Config`, or a field lacks a usable type or default.
    """

    def __init__(self, kind: Any) -> None:
        if not (isinstance(kind, type) and issubclass(kind, Config)) or kind is Config:
            raise ConfigError(f"config({kind!r:.100}): expected a subclass of fdn.Config", hint="pass the class itself")
        self.kind: type[Config] = kind
        self.name = kind.__section__
        self.fields: dict[str, ConfigField] = {}
        self.defaults: dict[str, Any] = {}
        self.groups: dict[str, type[Config]] = {}
        try:
            self._add(kind, self.name, None)
        except (NameError, TypeError, RecursionError) as error:
            raise ConfigError(f"the types of {kind.__name__} cannot be used: {error}") from None

    def flatten(self, tree: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
        """Yield the full paths and values of nested tables."""
        for name, value in tree.items():
            path = f"{prefix}.{name}" if prefix else self.path(name)
            if path in self.groups and isinstance(value, Mapping):
                yield from self.flatten(value, path)
            else:
                yield path, value

    def path(self, name: str) -> str:
        """Return the full path of a name, which may lack the section."""
        full = f"{self.name}.{name}"
        return name if full not in self.fields and str(name).startswith(f"{self.name}.") else full

    def build(self, values: Mapping[str, Any]) -> Any:
        """Return a snapshot of stored values. A missing path takes its default.

        Raises:
            ConfigError: A value does not fit, or `__post_init__` refuses the combination.
        """
        values = {**self.defaults, **values}
        is_masked = any(it == MASK and self._is_secret(path) for path, it in values.items())  # as on a client
        typed = {path: field.to_typed(values[path]) for path, field in self.fields.items()}
        try:
            # Nested classes first. On a client, a `__post_init__` that reveals a masked secret raises `Denied`, which
            # is ignored.
            for path, kind in reversed(self.groups.items()):
                typed[path] = object.__new__(kind)
                with contextlib.suppress(Denied) if is_masked else contextlib.nullcontext():
                    typed[path].__init__(**{it.name: typed[f"{path}.{it.name}"] for it in dataclasses.fields(kind)})
        except (Exception, SystemExit) as error:  # the program's validator must not end the control plane
            text = str(error) or type(error).__name__
            secrets = _texts([unseal(it) for path, it in values.items() if is_sealed(it) or self._is_secret(path)])
            for secret in sorted(secrets, key=len, reverse=True):
                # mask the secret both as it is and as `repr` escapes it
                text = text.replace(secret, MASK).replace(repr(secret)[1:-1], MASK)
            raise ConfigError(f"{self.name}: {redacted(text):.300}") from None
        return typed[self.name]

    def fits(self, path: str, stored: Any) -> bool:
        """Return whether a stored value has the type of its field. A path without a field fits."""
        try:
            if path in self.fields:
                self.fields[path].to_typed(stored)
        except ConfigError:
            return False
        return True

    def _is_secret(self, path: str) -> bool:
        return path in self.fields and bool(self.fields[path].metadata["secret"])

    def _add(self, kind: type[Config], prefix: str, defaults: Config | None) -> None:
        """Add the fields of `kind` under `prefix`, recursively.

        An instance in `defaults` replaces the class's defaults.
        """
        self.groups[prefix] = kind
        hints = annotations.hints_of(kind)
        for each in dataclasses.fields(kind):
            path, hint = f"{prefix}.{each.name}", hints[each.name]
            default = each.default if each.default_factory is dataclasses.MISSING else each.default_factory()
            default = default if defaults is None else getattr(defaults, each.name)
            if isinstance(hint, type) and issubclass(hint, Config):
                self._add(hint, path, default if isinstance(default, Config) else None)
                continue
            # a `Secret` may lack a default, and is then empty
            if default is dataclasses.MISSING and hint is not Secret:
                raise ConfigError(f"{path} has no default", hint="give each field a default")
            if isinstance(default, msgspec.Meta):
                advice = f"write {each.name}: Annotated[TYPE, fdn.option(...)] = DEFAULT"
                raise ConfigError(f"{path} has an option in place of its default", hint=advice)
            field = self.fields[path] = ConfigField(path, hint)
            self.defaults[path] = field.to_stored(
                "" if default is dataclasses.MISSING else field.to_written(default), is_default=True
            )


def imported_sections() -> dict[str, type[Config]]:
    """Return this process's module-level `Config` classes, except bases, nested classes and ambiguous names."""
    kinds, named = declared_subclasses(Config), dict[str, list[type[Config]]]()
    for kind in kinds:
        # the list grows while it is iterated, so this reaches all descendants
        kinds += declared_subclasses(kind)
    nested = [each.type for kind in kinds for each in getattr(kind, "__dataclass_fields__", {}).values()]
    for kind in dict.fromkeys(kinds):
        if not (
            # an annotation in `nested` may be the class, or its name as a string
            "<locals>" in kind.__qualname__ or declared_subclasses(kind) or kind in nested or kind.__name__ in nested
        ):
            named.setdefault(kind.__section__, []).append(kind)
    return {name: found[0] for name, found in named.items() if len(found) == 1}


def plain(value: Any) -> Any:
    """Return a typed value as JSON data, with its secrets revealed."""
    data = msgspec.to_builtins(value, enc_hook=_encode, str_keys=True, order="deterministic")
    return msgspec.msgpack.decode(msgspec.msgpack.encode(data))  # tuples become lists


def _record_of(annotation: Any) -> type | None:
    """Return the dataclass or `Struct` of a type such as `Database | None`."""
    if isinstance(annotation, type):
        return annotation if dataclasses.is_dataclass(annotation) or issubclass(annotation, msgspec.Struct) else None
    is_wrapper = typing.get_origin(annotation) in (typing.Annotated, typing.Union, types.UnionType)
    return next(filter(None, map(_record_of, typing.get_args(annotation) if is_wrapper else ())), None)


def _unknown_fields(given: Any, typed: Any) -> Iterator[str]:
    """Name each misspelled field of a dataclass, `Struct` or `TypedDict`, which the conversion drops silently."""
    pairs: Iterable[tuple[Any, Any]] = ()
    if isinstance(given, dict):
        known: dict[Any, Any]
        if dataclasses.is_dataclass(typed):
            known = {it.name: getattr(typed, it.name, None) for it in dataclasses.fields(typed)}
        elif isinstance(typed, msgspec.Struct):
            known = {it.encode_name: getattr(typed, it.name) for it in msgspec.structs.fields(typed)}
            known[typed.__struct_config__.tag_field] = None
        elif isinstance(typed, dict):  # a map keeps its order, but its keys may be converted
            known = dict(zip(given, typed.values(), strict=True)) if len(typed) == len(given) else typed
        else:
            return
        yield from (f"{name!r} in {type(typed).__name__}" for name in given if name not in known)
        pairs = ((each, known.get(name)) for name, each in given.items())
    elif isinstance(given, list) and isinstance(typed, list | tuple):
        pairs = zip(given, typed, strict=False)
    for pair in pairs:
        yield from _unknown_fields(*pair)


def _encode(value: Any) -> Any:
    if isinstance(value, Secret | os.PathLike):
        return value.reveal() if isinstance(value, Secret) else os.fspath(value)
    raise TypeError(f"a {type(value).__name__} cannot be stored")


def _decode(kind: type, value: Any) -> Any:
    if kind is Secret or issubclass(kind, pathlib.PurePath):
        return kind(value)
    raise TypeError(f"a {kind.__name__} cannot be stored")


def _texts(value: Any) -> Iterator[str]:
    """Yield each non-empty string in nested data."""
    if isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _texts(each)
    elif isinstance(value, str) and value:
        yield value
