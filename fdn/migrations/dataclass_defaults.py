"""The encodings that release 7d94a01a gave to a received dataclass, in the rows of tasks and workflows.

That release encoded such an instance without the fields that its sender had left to their defaults. Stored ids, unique
keys and histories hold those legacy encodings, so a comparison also tries the value without these fields. Only the
process that has decoded the instance knows its class, so that process describes the fields, as `FilledDefault`s.
"""

import binascii
import contextlib
import dataclasses
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import msgspec

from fdn.messages.encoding import encode_inline
from fdn.messages.post_decode import FILLED
from fdn.services.tasks.requests import FilledDefault

__all__ = ("classes_in", "filled_defaults", "legacy_variants")


def classes_in(value: Any) -> Iterator[type]:
    """Yield the class of each dataclass instance within a value."""
    inner: Iterable[Any] = ()
    if isinstance(value, dict):
        inner = value.values()
    elif isinstance(value, list | tuple | set | frozenset):
        inner = value
    elif isinstance(value, msgspec.Struct):
        inner = msgspec.structs.astuple(value)
    elif dataclasses.is_dataclass(value):
        yield type(value)
        inner = (getattr(value, it.name, None) for it in dataclasses.fields(value))
    for item in inner:
        yield from classes_in(item)


def filled_defaults(classes: Iterable[Any], convert: Callable[[Any], Any] = lambda it: it) -> list[FilledDefault]:
    """Describe the defaults of these classes that this process has filled in, each as `convert` returns it."""
    found = []
    for cls in dict.fromkeys(classes):
        fields = _checksum(it.name for it in dataclasses.fields(cls))
        for name in sorted(FILLED.get(cls, ())):
            with contextlib.suppress(TypeError, ValueError, OverflowError):  # no stored value holds such a default
                found.append(FilledDefault(fields, name, encode_inline(convert(getattr(cls, name)))))
    return found


def legacy_variants(value: Any, defaults: Sequence[FilledDefault], count_max: int) -> Iterator[Any]:
    """Yield copies of a plain value that lack some of these defaults. Those that lack most come first."""
    held: dict[FilledDefault, None] = {}

    def without(item: Any, omitted: Sequence[FilledDefault]) -> Any:
        if type(item) in (list, tuple):
            return type(item)(without(it, omitted) for it in item)
        if type(item) is not dict:
            return item
        fields = _checksum(item)
        found = [it for it in omitted if it.fields == fields and encode_inline(item.get(it.name)) == it.packed]
        held.update(dict.fromkeys(found))
        absent = {it.name for it in found}
        return {key: without(it, omitted) for key, it in item.items() if key not in absent}

    if defaults:
        # run for its side effect: it collects in `held` the defaults that the value contains
        without(value, defaults)
    choices = (it for count in range(len(held), 0, -1) for it in itertools.combinations(held, count))
    for omitted in itertools.islice(choices, count_max):
        yield without(value, omitted)


def _checksum(names: Iterable[Any]) -> int:
    return binascii.crc32(" ".join(sorted(map(ascii, names))).encode())
