"""Keeps the fields that the type of a `kv.update` does not know, such as the fields of a newer release.

This is a three-way merge of JSON. The *stored* value loses its unknown fields when it is decoded and encoded, which
gives the *known* value. Each lost field goes back into the *new* value, unless the update has removed the object that
held it.

List items have no names, so each is traced in two steps: from *new* to *known*, and from *known* to *stored*. Suppose
that `[{"id": "a", "n": 1, "x": 9}]` is stored, and that the type lacks `x`. The update sets `n` to 2, and inserts an
item in front. The text field `"id": "a"` still identifies the item, so it gets `x` back.

The merged value must decode to the same object as the new value, or the update is refused. For example, a validator may
read a field's former name, and prefer it to the updated field.
"""

import collections
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest
from fdn.messages.kv_codec import json_of, kv_value_decoder, type_of, without_marks
from fdn.messages.read_back import ChangedValue, check_read_back

__all__ = ("is_stored_form", "with_unknown_fields")

_parse: Final = msgspec.json.Decoder(float_hook=msgspec.Raw).decode  # a decimal keeps all its digits
_encode: Final = msgspec.json.encode


def with_unknown_fields(key: str, stored: bytes, new: bytes, kind: Any) -> bytes:
    """Return `new` with the fields of `stored` that `kind` lacks.

    Raises:
        BadRequest: Some of those fields cannot be kept.
    """
    if kind in (bytes, str) or not new.startswith((b"{", b"[")):
        return new
    decode = kv_value_decoder(kind, checks_fields=False)
    unplaced: list[Any] = []
    try:
        if (known := json_of(decode("", stored))) == without_marks(stored):
            return new
        merged = _encode(_merged(_parse(stored), _parse(known), _parse(new), unplaced))
        if merged == without_marks(new):
            merged = new
        is_equivalent = json_of(decode("", merged)) == json_of(decode("", new))
    except BadRequest, RecursionError:
        is_equivalent = False
    if unplaced or not is_equivalent:
        raise BadRequest(
            f"the update of {key!r} would drop stored fields that its type lacks",
            hint="declare the stored fields, or keep a list's items in a dict; to drop the fields, write with cas",
        )
    return merged


def is_stored_form(stored: bytes, value: Any) -> bool:
    """Return whether `stored` decodes to `value`, and has no field that the class of `value` lacks."""
    try:
        decoded = kv_value_decoder(type_of(value), checks_fields=False)("", stored)
        check_read_back(value, decoded)
        known = _parse(json_of(decoded))
        return bool(_merged(_parse(stored), known, known, []) == known)
    except BadRequest, ChangedValue, RecursionError:
        return False


def _merged(stored: Any, known: Any, new: Any, unplaced: list[Any]) -> Any:
    """Merge one JSON value recursively. Append to `unplaced` the list items whose unknown fields may be lost."""
    if stored == known or not type(stored) is type(known) is type(new):
        return new
    if isinstance(new, dict):
        unknown = {name: it for name, it in stored.items() if name not in known and name not in new}
        return {name: _merged(stored.get(name), known.get(name), it, unplaced) for name, it in new.items()} | unknown
    if not isinstance(new, list):
        return new
    # A struct that is stored as an array has its unknown fields at the end. A set changes the order of its items.
    tail = stored[len(known) :] if len(new) == len(known) else []
    # `sources` maps an index in `known` to its stored item. `origins` maps an index in `new` to one in `known`.
    sources = {at: stored[origin] for at, origin in _origins(known, stored[: len(known)]).items()}
    origins = _origins(new, known)
    if len(origins) < len(new):  # a missing item may be removed, or changed beyond recognition
        missing = sources.keys() - origins.values()
        # Merging an item with its unchanged known form alters that form only if the item has unknown fields.
        unplaced += [sources[at] for at in missing if _merged(sources[at], known[at], known[at], []) != known[at]]
    merged = {at: _merged(sources.get(origin), known[origin], new[at], unplaced) for at, origin in origins.items()}
    return [merged.get(at, item) for at, item in enumerate(new)] + tail


def _origins(items: list[Any], former: list[Any]) -> dict[int, int]:
    """Return the former index of each recognised item.

    An item is recognised by its whole value, or by a text field that only one former item has, such as an id.
    If no item has moved or gone, the remaining items are recognised by their index.
    """
    origins = {at: at for at, (item, old) in enumerate(zip(items, former, strict=False)) if item == old}
    free = set(range(len(former))) - origins.keys()
    # The former indexes that have a mark. A mark is a whole encoded item, or one text field with its value.
    owners = collections.defaultdict(list)
    for at, item in enumerate(former):
        for mark in (_encode(item), *_texts(item)):
            owners[mark].append(at)
    for at, item in enumerate(items):
        if at not in origins and (equal := next((it for it in owners[_encode(item)] if it in free), None)) is not None:
            # Record the match, and take its former index out of `free`.
            free.remove(origins.setdefault(at, equal))
    for at, item in enumerate(items):
        named = {owners[mark][0] for mark in _texts(item) if len(owners[mark]) == 1} & free
        if at not in origins and len(named) == 1:
            free.remove(origins.setdefault(at, named.pop()))
    if len(items) >= len(former) and all(at == origin for at, origin in origins.items()):
        origins |= {at: at for at in free}
    return origins


def _texts(item: Any) -> list[tuple[str, str]]:
    return [field for field in item.items() if isinstance(field[1], str)] if isinstance(item, dict) else []
