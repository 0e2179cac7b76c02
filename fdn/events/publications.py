"""The events that apps declare with `App.publishes`, and the publisher's check of their payloads.

The check encodes a payload, and gives the body to the binder of a subscriber with the declared annotation. It
skips that for an instance of the declared class, if classes alone show that the instance is valid.
"""

import functools
import operator
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec.inspect as kinds

from fdn.errors import BadRequest, ConfigError
from fdn.messages.binding import signature_of
from fdn.messages.expectations import has_post_init
from fdn.messages.payloads import encode_value, received_form
from fdn.messages.subject_matching import PatternTrie, valid_subject
from fdn.messages.type_descriptions import classes_of, describe
from fdn.values.type_notes import always_note
from fdn.values.wildcards import overlap

__all__ = ("DeclaredPublication", "PayloadCheck", "refuse_conflicts")

_SUBJECTS_MAX: Final = 1024  # the size of the cache of each subject's declaration
# The types that take each value of their class. A type with a constraint equals none of them.
_SCALARS: Final = (
    *(kinds.NoneType(), kinds.BoolType(), kinds.IntType(), kinds.FloatType(), kinds.StrType(), kinds.BytesType()),
    *(kinds.DateTimeType(), kinds.DateType(), kinds.TimeDeltaType(), kinds.UUIDType(), kinds.DecimalType()),
)


class DeclaredPublication:
    """The arguments of one `app.publishes`.

    Attributes:
        pattern: The subject or pattern.
        kind: The annotation of the payload.
        module: The name of the declaring module.

    Raises:
        ConfigError: No subscriber could have this annotation.
    """

    def __init__(self, pattern: str, kind: Any, module: str) -> None:
        hints = {"payload": type(None) if kind is None else kind}
        try:
            signature = signature_of(f"of {pattern}", lambda payload: None, hints=hints, selects=True)
        except ConfigError as error:
            raise ConfigError(
                f"{pattern} cannot be published as {_name_of(kind)}: {error.message.partition(': ')[2]}",
                hint="pass a type that a subscriber's parameter may have",
            ) from None
        if not signature.names:
            raise ConfigError(f"{pattern} cannot be published as {_name_of(kind)}", hint="pass the payload's type")
        self.pattern = pattern
        self.kind = signature.hints["payload"]
        self.module = module
        self._bind = signature.only_argument
        self._is_valid_instance = _instance_test(self.kind)

    def check(self, subject: str, payload: Any) -> None:
        """Raise `BadRequest` if a subscriber with the declared annotation would refuse the payload."""
        if type(payload) is self.kind and self._is_valid_instance(payload):
            return
        body = received_form(encode_value(payload, always_note))
        try:
            self._bind(body)
        # A new error, because the binder's has a mark that blames the arguments of the publishing handler.
        except BadRequest as error:
            raise BadRequest(
                f"{subject} is declared as {_name_of(self.kind)}, and this {error.message}",
                hint=f"nothing was published; correct the payload, or app.publishes({self.pattern!r}, ...)",
            ) from None


class PayloadCheck:
    """Checks the events of one node or client against the declarations of its apps.

    Raises:
        ConfigError: A subject has two types.
    """

    def __init__(self, publications: Iterable[DeclaredPublication]) -> None:
        known: PatternTrie[DeclaredPublication] = PatternTrie()
        for publication in publications:
            refuse_conflicts(known.overlapping(publication.pattern), publication)
            known.add(publication.pattern, publication)
        # Overlapping declarations have one type, so the first stands for all.
        self._declaration_of = functools.lru_cache(_SUBJECTS_MAX)(
            lambda subject: next(iter(known.matching(valid_subject(subject))), None)
        )

    def check(self, subject: str, payload: Any) -> None:
        """Raise `BadRequest` if the subject is declared, and the payload does not have its type."""
        if (declared := self._declaration_of(subject)) is not None:
            declared.check(subject, payload)

    def before[T](self, publish: Callable[..., T]) -> Callable[..., T]:
        """Return a function that checks an event, and then passes it to `publish`."""
        declaration_of = self._declaration_of

        def checked(subject: str, payload: Any, *options: Any) -> T:
            if (declared := declaration_of(subject)) is not None:
                declared.check(subject, payload)
            return publish(subject, payload, *options)

        return checked


def refuse_conflicts(known: Iterable[DeclaredPublication], new: DeclaredPublication) -> None:
    """Raise `ConfigError` if a subject would have two types."""
    for other in known:
        if other.kind != new.kind and overlap(other.pattern, new.pattern):
            raise ConfigError(
                f"{new.pattern} is declared as {_name_of(new.kind)} in {new.module}, "
                f"and {other.pattern} as {_name_of(other.kind)} in {other.module}",
                hint="a subject has one type: separate the patterns, or declare one union",
            )


def _instance_test(cls: Any) -> Callable[[Any], bool]:
    """Return a quick test for the instances of a class. False leaves the verdict to the binder."""
    kind = describe(cls)
    if isinstance(kind, kinds.CustomType) or _is_scalar(kind):  # an array or a pydantic model is valid once it is built
        return lambda instance: True
    # The constructor of a Struct or a dataclass takes any values.
    fields = kind.fields if isinstance(kind, kinds.StructType | kinds.DataclassType) else ()
    if not fields or has_post_init(cls) or not all(_is_scalar(it.type) for it in fields):
        return lambda instance: False
    classes = [frozenset(classes_of(it.type)) for it in fields]
    values_of = operator.attrgetter(*(it.name for it in fields), "__class__")  # two names or more give a tuple

    def has_field_classes(instance: Any) -> bool:
        try:
            return all(map(operator.contains, classes, map(type, values_of(instance))))
        except AttributeError:
            return False

    return has_field_classes


def _is_scalar(kind: kinds.Type) -> bool:
    return all(it in _SCALARS or isinstance(it, kinds.EnumType) for it in getattr(kind, "types", (kind,)))


def _name_of(kind: Any) -> str:
    return kind.__name__ if isinstance(kind, type) else f"{kind!r:.200}"
