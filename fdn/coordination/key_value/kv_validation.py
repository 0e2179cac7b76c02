"""The validation and encoding of keys, values and transactions, shared by nodes and clients.

A stored value is bytes. Text is stored as UTF-8, and a typed value as JSON, which any language can read.
"""

from collections.abc import Iterable, Mapping
from typing import Any, ClassVar, Final, Protocol, TypeAlias

from fdn.errors import BadRequest
from fdn.values.arrays import plain_integer
from fdn.values.durations import NO_LIMIT_S, Duration, refuse_months, to_seconds
from fdn.values.raw_values import EXPIRY_PREFIX, bytes_of, is_sequence_mark, valid_text

__all__ = (
    "EXPIRY_PREFIX",
    "LATCH_COUNT_SUFFIX",
    "Storable",
    "cas_condition",
    "condition_maps",
    "encode_compared",
    "encode_value",
    "guard_of",
    "is_permanent",
    "is_shown",
    "is_typed",
    "operation_maps",
    "refuse_unused_fields",
    "ttl_seconds",
)

LATCH_COUNT_SUFFIX: Final = "/fdn.count"  # follows a latch's key: the record of the first countdown's count
# The attributes that mark a msgspec Struct, a dataclass and a pydantic model.
_TYPED: Final = ("__struct_fields__", "__dataclass_fields__", "model_dump_json")
_VALUE_HINT: Final = (
    "expected bytes, a string, a dataclass, a msgspec.Struct or a pydantic model; or pass json.dumps(value)"
)
_PLAIN: Final = frozenset((str, bytes, int, bool))
_PROPERTIES: Final = ("value", "created", "modified", "version")  # indexed by the values of `fdn.Property`
_OPERATORS: Final = ("equal", "unequal", "less", "greater")  # indexed by the values of `fdn.Operator`
_COMPARED: Final = ("value", "modified", "version", "created")  # a condition compares the first of these that it has
# By operation, the fields that have no effect.
_UNUSED: Final = {
    "put": ("prefix", "start", "limit", "amount"),
    "replace": ("ephemeral", "prefix", "start", "limit", "amount"),
    "add": ("value", "ephemeral", "prefix", "start", "limit"),
    "delete": ("value", "ephemeral", "start", "limit", "amount"),
    "get": ("value", "ephemeral", "amount"),
}


class _Struct(Protocol):
    __struct_fields__: ClassVar[tuple[str, ...]]


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


class _Model(Protocol):
    def model_dump_json(self) -> str: ...


Storable: TypeAlias = bytes | bytearray | memoryview | str | _Struct | _Dataclass | _Model


def is_typed(value: Any) -> bool:
    """Return whether a value is stored as JSON."""
    kind = type(value)
    if kind in (bytes, str):
        return False
    from fdn.values.codecs import codec_of  # imported late, for a client's start

    return bool(codec_of(kind)) or (not hasattr(kind, "__bytes__") and any(hasattr(kind, it) for it in _TYPED))


def encode_value(value: Any, may_omit: bool) -> bytes:
    """Encode a value for a write. `encode_kv_value` describes `may_omit`.

    Raises:
        BadRequest: The value is not `Storable`, or would not read back equal.
    """
    if not is_typed(value):
        return bytes_of(value, _VALUE_HINT)
    from fdn.messages.kv_codec import encode_kv_value, type_of  # a script with plain values does not load msgspec

    return encode_kv_value(value, type_of(value), may_omit)


def encode_compared(value: Any) -> bytes:
    """Encode a value for a condition.

    Raises:
        BadRequest: The value is not `Storable`.
    """
    if not is_typed(value):
        return bytes_of(value, _VALUE_HINT)
    from fdn.messages.kv_codec import json_of  # a script with plain values does not load msgspec

    return json_of(value)


def ttl_seconds(ttl: Duration | None) -> float | None:
    """Return a key's `ttl` in seconds, or None for a permanent key."""
    if ttl is None:
        return None
    refuse_months("ttl", ttl)
    seconds = to_seconds("ttl", ttl, longest=None)
    if seconds <= 0 or isinstance(ttl, bool):
        raise BadRequest(f"ttl={ttl!r}", hint="expected a duration above 0, or math.inf for a permanent key")
    # A huge TTL, such as `math.inf`, means a permanent key.
    return None if seconds > 100 * NO_LIMIT_S else seconds


def is_permanent(ttl: Duration | None) -> bool:
    """Return whether a `ttl` states that a key has no lifetime. None states nothing."""
    return ttl is not None and ttl_seconds(ttl) is None


def is_shown(key: str, prefix: str) -> bool:
    """Return whether a listing or watch of `prefix` shows `key`.

    Expiry records show only under their own prefix. A latch's count and a sequence's mark show only under their keys.
    """
    if is_sequence_mark(key) or (key.endswith(LATCH_COUNT_SUFFIX) and key.startswith("fdn.latch/")):
        return key == prefix
    return not key.startswith(EXPIRY_PREFIX) or prefix.startswith(EXPIRY_PREFIX)


def guard_of(hold: Any) -> Any:
    """Return the fencing condition of a `guard=` argument."""
    if not hasattr(type(hold), "guard") and not hasattr(hold, "guard"):
        raise BadRequest(
            f"guard={hold!r:.80} is not a hold", hint="pass the result of `async with lock` or `acquire()`"
        )
    return hold.guard


def cas_condition(key: str, revision: Any, expected: Any) -> dict[str, Any]:
    """Return the condition of `kv.cas` as a map."""
    if (revision is None) == (expected is None):
        raise BadRequest(f"cas({key!r}) needs either revision= or expected=")
    if revision is not None and not (isinstance(plain_integer(revision), int) and revision >= 0):
        raise BadRequest(f"revision={revision!r}", hint="expected a row's revision, or 0 for a key that does not exist")
    return {"key": key, "value": expected} if revision is None else {"key": key, "modified": int(revision)}


def condition_maps(given: Iterable[Any]) -> list[dict[str, Any]]:
    """Return `fdn.Compare` objects and maps as the maps of `fdn.kv.txn`. Their values are not encoded yet."""
    return [_checked(it if isinstance(it, Mapping) else _condition(it)) for it in _steps("when", given)]


def operation_maps(given: Iterable[Any]) -> list[dict[str, Any]]:
    """Return `fdn.Put`, `fdn.Delete`, `fdn.Get`, `fdn.Add` and maps as maps. Their values are not encoded yet."""
    steps = _steps("then or otherwise", given)
    return [_checked(it if isinstance(it, Mapping) else _operation(it)) for it in steps]


def refuse_unused_fields(transaction: Any) -> None:
    """Raise `BadRequest` if a map in `when`, `then` or `otherwise` has a field without effect, or lacks its value."""
    branches = transaction.values() if isinstance(transaction, dict) else ()
    for step in [it for branch in branches if isinstance(branch, (list, tuple)) for it in branch]:
        if not isinstance(step, dict):
            continue
        name = str(step.get("op", "condition"))
        if name in ("put", "replace") and "value" not in step:
            raise BadRequest(
                f"the {name} of {step.get('key')!r:.80} has no value",
                hint='add the value, or write "value": "" for empty text',
            )
        if "op" in step:
            # A client may send every field with its default.
            unused = [it for it in _UNUSED.get(name, ()) if step.get(it) and (it, step[it]) != ("amount", 1)]
        else:
            unused = [it for it in _COMPARED if step.get(it) is not None][1:]
        if unused:
            raise BadRequest(
                f"the {name} for {step.get('key')!r:.80} cannot use {', '.join(unused)}",
                hint="remove the field" if "op" in step else "write one condition for each property",
            )


def _steps(name: str, given: Any) -> Iterable[Any]:
    if isinstance(given, Mapping | str | bytes) or not isinstance(given, Iterable):
        raise BadRequest(f"{name} is {given!r:.80}", hint="expected a list")
    return given


def _checked(step: Mapping[str, Any]) -> dict[str, Any]:
    fields = {name: it if type(it) in _PLAIN else plain_integer(it) for name, it in step.items()}
    if "key" in fields:
        valid_text("the key", fields["key"])
    return fields


def _condition(compare: Any) -> dict[str, Any]:
    """Convert an `fdn.Compare` to a map. Defaults are left out."""
    if not hasattr(compare, "operator"):
        raise BadRequest(f"{compare!r:.80} is not a condition", hint="expected fdn.Compare, or a map")
    if compare.property not in range(len(_PROPERTIES)) or compare.operator not in range(len(_OPERATORS)):
        raise BadRequest(
            f"{compare!r:.200} names no property or no operator",
            hint='such as fdn.Compare("k", fdn.Property.VERSION, fdn.Operator.EQUAL, 1)',
        )
    name, operator = _PROPERTIES[int(compare.property)], _OPERATORS[int(compare.operator)]
    used, unused = (compare.value, compare.number) if name == "value" else (compare.number, compare.value)
    if unused or used is None:
        raise BadRequest(
            f"{compare!r:.200} has the wrong operand", hint="pass value= for Property.VALUE, and else number="
        )
    return {"key": compare.key, name: used} | ({} if operator == "equal" else {"operator": operator})


def _operation(operation: Any) -> dict[str, Any]:
    # Recognise the Struct by its tag, such as `Put/1`, because importing its class would load msgspec.
    tag = getattr(getattr(operation, "__struct_config__", None), "tag", None)
    name = str(tag).partition("/")[0].lower()
    if name not in ("put", "delete", "get", "add"):
        raise BadRequest(
            f"{operation!r:.80} is not an operation", hint="expected fdn.Put, fdn.Delete, fdn.Get, fdn.Add, or a map"
        )
    fields = {field: getattr(operation, field) for field in operation.__struct_fields__}
    # `start` and `limit` are left out unless they are set.
    return {"op": name} | {field: it for field, it in fields.items() if it or field not in ("start", "limit")}
