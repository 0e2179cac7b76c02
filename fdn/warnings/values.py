"""The warnings about values that do not arrive as they were meant."""

from typing import Final

from fdn.warnings.kinds import WarningKind

__all__ = (
    "MODEL_CHANGES",
    "OFFSET_LOST",
    "PUT_WITHOUT_VALUE",
    "TYPE_LOST",
    "UNSET_FIELDS_LOST",
)

TYPE_LOST: Final = WarningKind(
    id="type_lost",
    harm="An argument or a result has no annotation, and arrives as a plain value. A `Decimal`, a `UUID` or a date "
    "becomes text, and a model becomes a dict. A key keeps no mask of a numpy array, and no unit of a numpy time. "
    "`strict` refuses only a task's submission.",
    remedy="annotate the place with the value's type, or convert the value before sending it",
    is_refused=True,
)
OFFSET_LOST: Final = WarningKind(
    id="offset_lost",
    harm="A `datetime` with an offset arrives as the same instant in UTC, with another hour and perhaps another day. "
    "That may be harmless, so `strict` refuses only a task's submission in which a model's computed field changes.",
    remedy="send value.isoformat(), whose offset the annotation datetime keeps, or send value.astimezone(datetime.UTC)",
    is_refused=True,
)
MODEL_CHANGES: Final = WarningKind(
    id="model_changes",
    harm="A pydantic model in an argument, a key or a step's result does not arrive equal. A field is excluded, "
    "a serializer rewrites it, a validator converts it again, or its annotation is `Any`. "
    "A dataclass or Struct changes too if its `__post_init__` converts a field again. "
    "`strict` refuses only a model in a task's submission.",
    remedy='annotate the field, use SecretStr instead of exclude=True, give a serializer when_used="json", '
    "and make validators and __post_init__ idempotent",
    is_refused=True,
)
PUT_WITHOUT_VALUE: Final = WarningKind(
    id="put_without_value",
    harm="A `put` in a transaction is a map without `value`. It replaces the key's value by empty text.",
    remedy='add the value, or write "value": "" for empty text',
    is_refused=True,
)
UNSET_FIELDS_LOST: Final = WarningKind(
    id="unset_fields_lost",
    harm="A key or a child's argument holds a partial update. Its unset fields come back as set.",
    remedy="dump the model with exclude_unset=True, as JSON for a key, or set each field",
)
