"""Applies policies to the messages of clients. They share their node's limits with its own calls."""

import functools
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

from fdn.calls.retry import Retry
from fdn.calls.stream_calls import OpenCall
from fdn.errors import BadRequest, ConfigError
from fdn.runtime.data.send_options import SendOptions
from fdn.settings.policy import Policy
from fdn.transports.wire.envelope import Envelope, MetaKey

if TYPE_CHECKING:
    from fdn.registry.resilience.resilient_caller import Attempt, ResilientCaller

__all__ = ("ClientPolicies",)

_NO_RETRY: Final = Retry(0)


class ClientPolicies:
    """The policies of one node, for its clients.

    Args:
        resilient: Returns the node's resilient caller, which is built at its first use.
    """

    def __init__(
        self, resilient: "Callable[[], ResilientCaller]", is_stopping: Callable[[], bool], *, are_configured: bool
    ) -> None:
        self._resilient = resilient
        self._is_stopping = is_stopping
        self.are_configured = are_configured

    def apply_to(self, envelope: Envelope) -> bool:
        """Return whether a message needs more than the configured load balancing."""
        if envelope.meta and MetaKey.POLICY in envelope.meta:
            return True
        return self.are_configured and self._resilient().guards(envelope.to)

    def run[T](self, call: Envelope, send: "Attempt[T]", timeout_s: float, options: SendOptions | None) -> Awaitable[T]:
        """Make the attempts of a call with a single reply. A client's own retries replace those of the policy."""
        retry = _NO_RETRY if MetaKey.RETRIES in (call.meta or ()) else None
        return self._resilient().run(call.to, send, timeout_s, retry, options, _policy_of(call))

    def open(
        self, call: Envelope, send: Callable[[str], Awaitable[OpenCall]], options: SendOptions | None
    ) -> Awaitable[OpenCall]:
        return self._resilient().open(call.to, send, options, _policy_of(call))

    def has_rate(self, target: str) -> bool:
        """Return whether casts to a target may have to wait in `pace`."""
        return self.are_configured and self._resilient().has_rate(target)

    async def pace(self, cast: Envelope) -> None:
        """Wait until the rate of its service admits a cast. A stopping node admits those that no client has kept."""
        is_urgent = bool if MetaKey.TERM in (cast.meta or ()) else self._is_stopping
        if self.are_configured and (turn := self._resilient().pace(cast.to, False, is_urgent)) is not None:
            await turn


def _policy_of(call: Envelope) -> Policy | None:
    if (fields := (call.meta or {}).get(MetaKey.POLICY)) is None:
        return None
    try:
        return _parse(**fields)
    except (TypeError, ConfigError) as error:
        raise BadRequest(f"the call's policy is invalid: {error}", hint="send a map of fdn.Policy's fields") from None


@functools.lru_cache(maxsize=256, typed=True)
def _parse(**fields: Any) -> Policy:
    return Policy(**fields)
