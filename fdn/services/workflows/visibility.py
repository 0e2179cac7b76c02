"""The state that a workflow makes visible: its labels, its exposed values for queries, and its steps' arguments."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest
from fdn.services.tasks.face.definition import valid_task_name
from fdn.services.tasks.requests import INLINE_BYTES_MAX, WorkflowReply
from fdn.services.tasks.value_encoding import pack_value
from fdn.services.workflows.step_errors import pack_error
from fdn.values.secret_marks import MASK
from fdn.values.units import format_size

__all__ = ("VisibleState", "display_arguments")

_NAMES_MAX: Final = 32  # the limit for labels, and separately for exposed values
_LABEL_CHARACTERS_MAX: Final = 250
_ARGUMENTS_BYTES_MAX: Final = 512  # small, because each replay loads them


class VisibleState:
    """The labels and exposed values of one execution of a workflow's function.

    The leader stores them in the workflow's `WorkflowRow`, which each step rewrites. So their size is limited.
    """

    def __init__(self) -> None:
        self.labels: dict[str, str] = {}
        self.exposed: dict[str, Callable[[], bytes]] = {}  # each function encodes the current value

    def label(self, name: str, value: object) -> None:
        """Set a label, or remove it with None."""
        if value is None:
            self.labels.pop(name, None)
        elif len(text := str(value)) > _LABEL_CHARACTERS_MAX or not text.isprintable():
            hint = f"expected up to {_LABEL_CHARACTERS_MAX} printable characters"
            raise BadRequest(f"the label {name} has the value {text!r:.80}", hint=hint)
        else:
            _put(self.labels, "labels", name, text)

    def expose(self, name: str, value: Any, may_note: Callable[[], bool]) -> None:
        """Register a value for queries, or a function that returns the value."""

        def pack() -> bytes:
            return pack_value(f"the exposed value {name}", value() if callable(value) else value, may_note)

        _put(self.exposed, "exposed values", name, pack)

    def query_replies(self) -> dict[str, WorkflowReply]:
        """Encode the current exposed values as query replies. An error fails only the query, and not the workflow."""
        replies, bytes_left = {}, INLINE_BYTES_MAX
        for name, pack in self.exposed.items():
            try:
                packed = pack()
            except Exception as error:
                replies[name] = WorkflowReply("failed", pack_error(error.with_traceback(None)))
                continue
            if len(packed) > bytes_left:
                text = f"with {name}, the exposed values exceed {format_size(INLINE_BYTES_MAX)}"
                replies[name] = WorkflowReply("failed", pack_error(BadRequest(text, hint="expose a summary")))
            else:
                replies[name] = WorkflowReply("succeeded", packed)
                bytes_left -= len(packed)
        return replies


def display_arguments(values: Mapping[str, Any]) -> bytes:
    """Encode a step's arguments for display. An argument beyond the size limit is replaced by `<N bytes>`."""
    shown, bytes_left = dict[str, Any](), _ARGUMENTS_BYTES_MAX
    for key, value in values.items():
        try:
            packed = pack_value(key, MASK if hasattr(value, "get_secret_value") else value)
        except BadRequest:  # only an undo can get a value that cannot be encoded
            continue
        if len(packed) > bytes_left:
            shown[key] = f"<{len(packed)} bytes>"
        else:
            shown[key] = msgspec.Raw(packed)
            bytes_left -= len(packed)
    return msgspec.msgpack.encode(shown) if shown else b""


def _put(into: dict[str, Any], what: str, name: str, value: Any) -> None:
    if valid_task_name(name) not in into and len(into) >= _NAMES_MAX:
        raise BadRequest(f"the workflow has {_NAMES_MAX} {what}, and no room for {name}", hint="put ids into values")
    into[name] = value
