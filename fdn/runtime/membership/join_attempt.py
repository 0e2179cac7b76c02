"""One attempt to join a cluster: the outcome for each seed, and whether the attempt is done."""

import asyncio
import math
from collections.abc import Collection, Sequence

from fdn.errors import ConfigError, Conflict, Denied, Error, Unreachable, VersionMismatch
from fdn.runtime.membership.duplicate_nodes import DUPLICATE_HINT
from fdn.scopes.background import settle
from fdn.transports.channel import Channel
from fdn.transports.endpoint import Endpoint
from fdn.transports.keys import PEER_LACKS_KEYS
from fdn.transports.transport import ConnectionEvent, EventKind
from fdn.transports.wire.handshake import Identity, Refused, RefusedCode

__all__ = ("UNDIALLABLE_HINT", "VACANT", "JoinAttempt", "coordination_endpoint")

VACANT = "-"  # in place of a node id: nothing listens at the address

# For this long, the refusals in `_TRANSIENT_REFUSALS` are retried. The former owner of our name may have just died, or
# our key may have just been authorised.
_REFUSAL_GRACE_S = 2.0
_TRANSIENT_REFUSALS = (RefusedCode.NAME_TAKEN, RefusedCode.DENIED)
UNDIALLABLE_HINT = (
    "set `advertise` to a host that the members reach, and open or forward its four ports; "
    "behind NAT, use a client, which only dials out"
)
_NAME_HINT = "give this node another name, or stop the other one"
_KEY_HINT = "issue a key with `fdn keys issue NAME`, and name it with key_file (--key-file)"


class JoinAttempt:
    """The state of one attempt to join.

    Args:
        seeds: The endpoints that are dialled.
        done: Resolved when a seed's member list has arrived, or with the error that prevents the join.
        now: The loop's time at the start of the attempt.
        cluster_id: The id of this node's cluster; empty while unknown.
        data_dir: This node's folder, for the hint of a refusal.

    Attributes:
        names_us: Whether one of the seeds is this node itself.
        awaited_name_at: When a seed last replied that this node's name belongs to a silent member.
    """

    def __init__(
        self,
        seeds: Sequence[str],
        done: asyncio.Future[None],
        now: float,
        has_key: bool = True,
        cluster_id: str = "",
        data_dir: str = "",
    ) -> None:
        self.done = done
        self._cluster_id = cluster_id
        self._data_dir = data_dir
        self._has_key = has_key
        self._outcomes: dict[str, Identity | Refused | ConnectionEvent] = {}  # the latest, by seed
        # The latest outcome as text, by seed. Its keys are also the set of this attempt's seeds.
        self._outcome_texts: dict[str, str] = dict.fromkeys(seeds, "no answer yet")
        self._vacant: set[str] = set()  # seeds without a listener, and our own address
        self.names_us = False
        self.reached: set[str] = set()  # the ids of the seeds that completed a handshake
        self._started = now
        self.awaited_name_at = -math.inf
        self._name_refusers: set[str] = set()  # the seeds that have begun to probe the holder of this node's name

    def on_dial_outcome(
        self, endpoint: str, outcome: Identity | Refused | ConnectionEvent, me: str, now: float
    ) -> None:
        """Record the outcome of a dial to a seed. A permanent refusal fails the attempt."""
        if endpoint not in self._outcome_texts or self.done.done():
            return
        self._outcomes[endpoint] = outcome
        match outcome:
            case Identity():
                if outcome.node != me:
                    self.reached.add(outcome.node)
                    self._outcome_texts[endpoint] = f"{outcome.name} answered, but sent no member list"
                    return
                self._outcome_texts[endpoint] = "that is this node itself"
                self.names_us = True
                self._vacant.add(endpoint)
                self._complete_if_alone()
            case Refused(code, reason, retry):
                self._outcome_texts[endpoint] = f"refused: {reason}"
                may_retry = code in _TRANSIENT_REFUSALS and now - self._started < _REFUSAL_GRACE_S
                may_retry = may_retry or code == RefusedCode.ID_TAKEN  # `DuplicateWatch` decides which process stops
                if code == RefusedCode.NAME_TAKEN:
                    may_retry = may_retry or outcome.silent or endpoint not in self._name_refusers
                    self._name_refusers.add(endpoint)
                    self.awaited_name_at = now if outcome.silent else self.awaited_name_at
                # The seed's own `retry` flag does not extend the grace period of a transient refusal.
                if not (may_retry or (retry and code not in _TRANSIENT_REFUSALS)):
                    self.done.set_exception(
                        _refusal(endpoint, outcome, self._has_key, self._cluster_id, self._data_dir)
                    )
            case ConnectionEvent(kind, _, detail):
                self._outcome_texts[endpoint] = f"{kind.value}{f' ({detail})' if detail else ''}"
                # `FAILED` means that something responded, but no compatible ZeroMQ peer. `REFUSED` means that nothing
                # listens there.
                if kind is EventKind.FAILED and not self._has_key:
                    self._outcome_texts[endpoint] = f"it probably wants a key, and this node has no key_file ({detail})"
                if kind is EventKind.REFUSED:
                    self._vacant.add(endpoint)
                    self._complete_if_alone()
                else:
                    self._vacant.discard(endpoint)

    def on_member_list(self, by: str, endpoints: Collection[str] = ()) -> None:
        """Complete the attempt if the member `by`, whose member list has arrived, is one of the seeds.

        The member may have dialled us before our dial reached it. Then its `endpoints` identify it as a seed.
        """
        if not self.done.done() and (by in self.reached or self.has_seed_at(endpoints)):
            self.done.set_result(None)

    def has_seed_at(self, endpoints: Collection[str]) -> bool:
        """Return whether one of a member's endpoints is a seed of this attempt."""
        return not self._outcome_texts.keys().isdisjoint(endpoints)

    @property
    def summary(self) -> str:
        """The latest outcome for each seed, as text for logs and errors."""
        return "; ".join(f"{seed}: {text}" for seed, text in self._outcome_texts.items())

    @property
    def is_duplicate(self) -> bool:
        """Whether a seed's latest reply was that this node's id is in use at another address."""
        return any(isinstance(it, Refused) and it.code == RefusedCode.ID_TAKEN for it in self._outcomes.values())

    def _complete_if_alone(self) -> None:
        """Complete the attempt if this node is one of the seeds, and no other seed listens."""
        if self.names_us and len(self._vacant) == len(self._outcome_texts) and not self.done.done():
            self.done.set_result(None)

    def give_up(self) -> None:
        """Fail the attempt, because the node is stopping."""
        settle(self.done, Unreachable("this node was stopped while it joined"))

    def failure(self, waited_s: float, undialled: str = "") -> Error:
        """Return the error for an attempt that has timed out. `undialled` says that no seed has dialled back."""
        if self.is_duplicate:
            return Conflict(f"this node cannot join: {self.summary}", hint=DUPLICATE_HINT)
        if any(isinstance(it, Refused) and it.silent for it in self._outcomes.values()):
            return Conflict(f"this node cannot join: {self.summary}", hint=_NAME_HINT)
        if undialled:
            return Unreachable(f"this node cannot join: {undialled}", hint=UNDIALLABLE_HINT)
        hung_up = any(isinstance(it, ConnectionEvent) and it.kind is EventKind.FAILED for it in self._outcomes.values())
        if hung_up and not self._has_key:
            return Unreachable(f"this node cannot join: {self.summary}", hint=_KEY_HINT)
        return Unreachable(
            f"none of the nodes to join answered within {waited_s:g} s: {self.summary}",
            hint="start one of them first, or correct `join`; the first node is started without it",
        )


def _refusal(endpoint: str, refused: Refused, has_key: bool, cluster_id: str, data_dir: str) -> Error:
    """Translate a seed's refusal into an error with a hint for the operator."""
    message = f"the node at {endpoint} refused this node: {refused.reason}"
    # The id of a recovered cluster begins with 00, and the latest recovery sorts first; see `new_cluster_id`.
    is_recovered_last = cluster_id.startswith("00") and cluster_id < refused.cluster_id and not refused.restored_at
    match refused.code:
        case RefusedCode.WRONG_CLUSTER if is_recovered_last:
            hint = (
                f"this node was recovered, so keep its data_dir; stop {refused.name} and every other node of cluster "
                f"{refused.cluster_id}, move their directories aside, and start this node first; or correct `join`"
            )
            return ConfigError(message, hint=hint)
        case RefusedCode.WRONG_CLUSTER if refused.cluster_id:
            hint = (
                "correct `join`; to start afresh in that cluster, as after a restore, "
                f"move {data_dir or 'the data_dir'} aside and keep it; `fdn problems` there tells which cluster to keep"
            )
            return ConfigError(message, hint=hint)
        case RefusedCode.WRONG_CLUSTER:
            return ConfigError(message, hint="correct `cluster`, or join nodes of this cluster")
        case RefusedCode.NO_COMMON_VERSION:
            return VersionMismatch(message, hint="upgrade the older side")
        case RefusedCode.NAME_TAKEN:
            return Conflict(message, hint=_NAME_HINT)
        case RefusedCode.DENIED if not has_key:
            return Denied(message, hint=_KEY_HINT)
        case RefusedCode.DENIED if PEER_LACKS_KEYS in refused.reason:
            hint = "nodes with and without keys cannot share a cluster: stop all nodes, and start each with its key"
            return Denied(message, hint=hint)
        case RefusedCode.DENIED:
            return Denied(message, hint="`fdn keys ls` lists the authorised keys; both sides need the same set")
        case RefusedCode.WRONG_CHANNEL:
            return ConfigError(message, hint="join the base port of a node: its coordination endpoint")
    return Unreachable(message, hint="try another node")


def coordination_endpoint(seed: str) -> str:
    """Return the coordination endpoint for a base address. A TCP address is already that endpoint.

    Any other base address names the whole node, and gets the channel's suffix.
    """
    base = Endpoint.parse(seed)
    if base.scheme == "tcp" or base.host.endswith(f".{Channel.COORDINATION.value}"):
        return seed
    return str(base.for_channel(Channel.COORDINATION))
