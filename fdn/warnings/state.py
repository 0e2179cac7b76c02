"""The warnings about streams and shared state."""

from typing import TYPE_CHECKING, Final

from fdn.errors import Conflict
from fdn.warnings.kinds import WarningKind

if TYPE_CHECKING:
    from fdn.warnings.log import WarningLog

__all__ = (
    "COUNTER_SHARES_SEQUENCE",
    "DEAD_LETTER_WITHOUT_PAYLOAD",
    "EPHEMERAL_KEY_MADE_PERMANENT",
    "EVENT_ID_REUSED",
    "GROUP_SKIPS_EVENTS",
    "GROUP_SPLITS_EVENTS",
    "PUT_WITHOUT_VALUE",
    "TXN_ALWAYS_TRUE",
    "TXN_IGNORES_FIELD",
    "UPDATE_DROPS_EXPIRY",
    "UPDATE_DROPS_FIELDS",
    "WATCH_STARTS_LATE",
    "report_reused_id",
)

GROUP_SPLITS_EVENTS: Final = WarningKind(
    id="group_splits_events",
    harm="A node's apps declare two different handlers with one `durable` name and one pattern, "
    "or with one `queue` and overlapping patterns. They form one group, so each event reaches only one of them.",
    remedy="give each handler its own durable name or queue",
)
EVENT_ID_REUSED: Final = WarningKind(
    id="event_id_reused",
    harm="A stream drops an event as a duplicate, because an event of another subject has used its `id` "
    "within `dedup_window`.",
    remedy="make the subject a part of id=",
    is_refused=True,
)
DEAD_LETTER_WITHOUT_PAYLOAD: Final = WarningKind(
    id="dead_letter_without_payload",
    harm="An event above 256 KiB becomes a dead letter, and the stream's retention will remove its payload.",
    remedy="retry the dead letter in time, or publish a reference to large data",
)
GROUP_SKIPS_EVENTS: Final = WarningKind(
    id="group_skips_events",
    harm="A durable group gets a narrower pattern while it lags, and never handles the waiting events outside "
    "the new pattern. Or it gets a wider pattern in a rollout, and has passed events of the added subjects.",
    remedy="narrow a pattern when the group has no lag, and widen it before the rollout; "
    "`fdn stream replay` reads the skipped events",
)
UPDATE_DROPS_EXPIRY: Final = WarningKind(
    id="update_drops_expiry",
    harm="`kv.update` or `fdn.Add` without `ttl` makes an expiring key permanent.",
    remedy="pass ttl=, or ttl=math.inf for a permanent key",
)
EPHEMERAL_KEY_MADE_PERMANENT: Final = WarningKind(
    id="ephemeral_key_made_permanent",
    harm="`kv.cas` or `fdn.Add` makes an ephemeral key permanent. So does `kv.update` by a process other than the "
    "key's owner. `strict` refuses all but another process's `cas`. Another process's `fdn.Add` is not noticed.",
    remedy="let the owner use update, or pass ephemeral= to cas; pass ttl=math.inf for a permanent key",
    is_refused=True,
)
TXN_ALWAYS_TRUE: Final = WarningKind(
    id="txn_always_true",
    harm="A program tests the result of `kv.txn` for truth, and a condition has failed. That result is always true.",
    remedy="test the result's .succeeded",
)
COUNTER_SHARES_SEQUENCE: Final = WarningKind(
    id="counter_shares_sequence",
    harm="A sequence draws from the counter of its name. That counter's value includes the reserved numbers, and a "
    "subtraction makes the sequence repeat numbers. An addition is noticed only in a node or client that has drawn.",
    remedy="give the counter another name",
)
WATCH_STARTS_LATE: Final = WarningKind(
    id="watch_starts_late",
    harm="A program reads a `kv.watch` without `since` so late that the store has discarded the changes since the "
    "call. The watch starts at the first read instead.",
    remedy="call watch right before the loop, or pass since= to get Compacted",
)
UPDATE_DROPS_FIELDS: Final = WarningKind(
    id="update_drops_fields",
    harm="`kv.update` cannot keep stored fields that its type lacks. Either it replaces their item of a list while "
    "other items move, or an alias or validator would prefer them to the new value.",
    remedy="declare the stored fields, or keep the items in a dict",
)
PUT_WITHOUT_VALUE: Final = WarningKind(
    id="put_without_value",
    harm="A `put` in a transaction is a map without `value`. It replaces the key's value by empty text.",
    remedy='add the value, or write "value": "" for empty text',
    is_refused=True,
)
TXN_IGNORES_FIELD: Final = WarningKind(
    id="txn_ignores_field",
    harm="A map in a transaction has a field without effect. For example, a deletion ignores `limit`, "
    "and a condition with `value` and `modified` compares only the value.",
    remedy="remove the field, and write one condition for each property",
    is_refused=True,
)


def report_reused_id(warnings: "WarningLog", subject: str) -> None:
    """Report `EVENT_ID_REUSED` on a node or client. `strict` raises `Conflict`, since the event has had no effect."""
    detail = "the stream drops the event as a duplicate, because another subject has used its id"
    warnings.warn_or_refuse(EVENT_ID_REUSED, f"publish to {subject}", detail, Conflict)
