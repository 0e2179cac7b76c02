"""A client's `call_all`. The connected node calls the instances, and streams their results: spec 0001, section 4.7."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from fdn.client.bodies import Body, Decode, plain
from fdn.client.client_operations import END, Steps
from fdn.client.codec import valid_target
from fdn.client.pending import ReplyStream
from fdn.errors import BadRequest, Error, from_wire
from fdn.messages.preferred_client import EVERY_INSTANCE
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from fdn.client.driver import Driver

__all__ = ("call_all", "decoded")

_LAST_RESULTS_S: Final = 2.0  # the time beyond the timeout in which the node's last results must arrive


def call_all(
    client: "Driver",
    target: str,
    payload: Any,
    timeout: Duration | None,
    headers: Mapping[str, str] | None,
    send_options: Mapping[int, Any],
) -> Steps[dict[str, Body | Error]]:
    """Return the body of each instance's reply, or its error, sorted by the instance's name."""
    valid_target(target)
    operations = client._operations
    ends_at = operations.deadline_at(timeout)
    yield from operations.wait_sendable("data", ends_at, target)
    left_s = max(ends_at - client._clock(), 0.001)
    stream = yield from operations.open(
        target + EVERY_INSTANCE,
        payload,
        timeout=left_s,
        headers=headers,
        streams_reply=True,
        streams_request=False,
        send_options=send_options,
        total_timeout_s=left_s + _LAST_RESULTS_S,
    )
    assert isinstance(stream, ReplyStream)
    results = {}
    try:
        while (reply := (yield from operations.next_item(stream, left_s + _LAST_RESULTS_S))) is not END:
            name, error = plain((yield from operations.next_item(stream, left_s + _LAST_RESULTS_S)))
            results[name] = reply if error is None else from_wire(error)
    finally:
        client._core.forget(stream)
    return dict(sorted(results.items()))


def decoded(result: Body | Error, decode: Decode) -> Any:
    """Return a reply in the wanted type, or the error of its decoding. An error stays as it is."""
    try:
        return result if isinstance(result, Error) else decode(result)
    except BadRequest as invalid:
        return invalid
