"""The load balancer of one model on this node: picks a version and a replica for each call.

A router knows its own requests exactly, and learns of other routers' requests from replies. It sends each request to
the least-loaded replica, with the cost of the second-best one. A replica that has more work than that declines, so
stale knowledge costs one round trip, and never a long wait.

Calls with the same key stay on one replica. If the model fails before its first result, the call goes to its fallback.
Only a node that declares the model has a router, so no fallback replies while no node declares it.
A caller's `balance` policy, or an address such as `embed@NODE`, chooses the router and not the replica.
"""

import asyncio
import collections
import contextlib
import dataclasses
import math
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import BadRequest, DeadlineExceeded, Error, NotFound, Unreachable
from fdn.messages.payloads import decoder_for
from fdn.runtime.data.send_options import Key, node_of_key, rank_by
from fdn.scopes.context import Context, headers
from fdn.services.models.carried_values import body_of, read_message
from fdn.services.models.model_replica import ModelReplica
from fdn.services.models.placement import (
    STATES,
    ReplicaPlacement,
    cost_of,
    placements,
    traffic_shares,
    versions_in_order,
)
from fdn.services.models.requests import Inference, InferenceReply
from fdn.values.exception_reports import message_of

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("Router", "time_left_s")

_TRIED_HEADER: Final = "fdn-fallback-of"
# after this many, the request is sent with `cost_max` 0, which no replica declines
_DECLINES_MAX: Final = 3
_FAILURES_MAX: Final = 4  # replicas of one version that a call tries
_SLACK: Final = 1.25  # a replica declines only if it is clearly worse than the second-best
# A replica's report of its work holds for a time between these two. Its report of its speed holds for the second.
_WORK_FRESH_S, _SLOW_FRESH_S = 0.2, 2.0
# the longest timeout, which a call without a deadline gets
_NO_LIMIT_S: Final = 86_400.0
_LOAD_WAIT_S: Final = 1.0  # a version that loads for longer leaves its calls without a key to a loaded version
# While every share is 0, calls wait for a version with a share: one that restarts, or a `share` function's first value.
_RESTART_WAIT_S: Final = 30.0
_FIRST_SHARE_WAIT_S: Final = 1.0
_SHARE_POLL_S: Final = 0.05


class _StillLoading(Exception):
    """A replica has declined a request, because its load takes too long."""


@dataclasses.dataclass(slots=True)
class _ReplicaLoad:
    """The router's estimate of one replica's load.

    Attributes:
        mine: The total size of this router's requests in flight there.
        others: The total size of other routers' requests, as of the last reply.
        unit_s: The replica's seconds per token, or 0 if unknown.
        replied_at: The loop time of the last reply.
    """

    mine: int = 0
    others: int = 0
    unit_s: float = 0.0
    replied_at: float = -math.inf

    def cost(self, size: float, best_unit_s: float, now: float) -> float:
        """Return the estimated cost of one more input. Outdated reports of work and speed are ignored."""
        age_s = now - self.replied_at
        # The report of others' work holds until about half of that work may be done.
        fresh_s = min(max(self.others * self.unit_s / 2, _WORK_FRESH_S), _SLOW_FRESH_S)
        work = self.mine + size + (self.others if age_s < fresh_s else 0)
        return cost_of(work, self.unit_s if age_s < _SLOW_FRESH_S else 0.0, best_unit_s)


class Router:
    """The handler of a model's service name. Use it only on the user's event loop.

    Attributes:
        replicas: This node's versions of the model.
        fallbacks: The number of calls that went to the fallback.
        last_fallback: The loop time and the cause of the last such call.
    """

    def __init__(self, name: str, kernel: "Kernel") -> None:
        self.name = name
        self.replicas: dict[str, ModelReplica] = {}
        self.fallbacks = 0
        self.last_fallback = (-math.inf, "")
        self._kernel = kernel
        self._keys_max: int = kernel.settings.section("models").keys_max
        # the registry's instances from which `_versions` was built, to be compared by identity
        self._instances: object = None
        self._versions: dict[str, list[ReplicaPlacement]] = {}
        self._shares: dict[str, float] = {}
        # While every share is 0: the loop time at which that began, and the seconds for which calls may wait.
        self._unshared: tuple[float, float] | None = None
        self._loads: dict[Any, _ReplicaLoad] = collections.defaultdict(_ReplicaLoad)  # by node and version
        # LRU: the sticky node of each key and version
        self._sticky_nodes = collections.OrderedDict[tuple[Key, str], str]()
        # a moving average of the inputs' sizes, for an input that this node cannot measure
        self._mean_size = 1.0

    @property
    def fallback(self) -> str:
        """The name of the model's fallback, or empty."""
        return next((it.model.fallback for it in self.replicas.values() if it.model.fallback), "")

    def versions(self) -> Mapping[str, Sequence[ReplicaPlacement]]:
        """Return the candidate replicas of each version, in rank order."""
        if (instances := self._kernel.directory.index.instances(self.name)) is not self._instances:
            self._instances, self._versions = instances, placements(self.name, instances)
            if not self._versions or any(it.share != 0 for placed in self._versions.values() for it in placed):
                self._unshared = None
            elif self._unshared is None:
                self._unshared = (self._kernel.loop.time(), _RESTART_WAIT_S if self._shares else _FIRST_SHARE_WAIT_S)
            self._shares = traffic_shares(self._versions)
            kept = {(it.node, it.version) for placed in self._versions.values() for it in placed}
            for gone in self._loads.keys() - kept:
                del self._loads[gone]
        return self._versions

    async def call(self, value: msgspec.Raw, context: Context) -> Any:
        """Return the model's result for one input."""
        async with contextlib.aclosing(self._results(value, context, streams=False)) as results:
            return await anext(results)

    async def stream(self, value: msgspec.Raw, context: Context) -> AsyncIterator[Any]:
        """Yield the items that the model generates for one input."""
        async with contextlib.aclosing(self._results(value, context, streams=True)) as results:
            async for item in results:
                yield item

    async def _results(self, value: msgspec.Raw, context: Context, streams: bool) -> AsyncGenerator[Any]:
        """Yield the result or the items of one call: from the chosen version, another version, or the fallback.

        Nothing else is tried after the first item, a `BadRequest` or a passed deadline. A header lists the models that
        were tried, which breaks a cycle of fallbacks.
        """
        failure: Exception = Unreachable(f"no node can run the model {self.name}", hint="see `fdn model ls`")
        has_begun = False
        versions = await self._versions_for(context)
        if not versions and self._versions:
            hint = f"give a version a share, or select one with the header {self.name}.version"
            failure = Unreachable(f"each running version of the model {self.name} has a share of 0", hint=hint)
        for index, version in enumerate(versions):
            load_wait_s = self._load_wait_s(versions[index + 1 :], context)
            attempt = self._call_version(version, value, context, streams, load_wait_s)
            try:
                async with contextlib.aclosing(attempt) as items:
                    async for item in items:
                        has_begun = True
                        yield item
                return
            except Exception as error:
                if has_begun or isinstance(error, BadRequest | DeadlineExceeded):
                    raise
                failure = error
                if not _may_fail_over(error):
                    break
        tried = [*context.headers.get(_TRIED_HEADER, "").split(), self.name]
        if not (fallback := self.fallback) or fallback in tried:
            raise failure
        self.fallbacks += 1
        self.last_fallback = (self._kernel.loop.time(), message_of(failure)[:500])
        node, marked = self._kernel.node, {_TRIED_HEADER: " ".join(tried)}
        options = {"timeout": time_left_s(context), "key": context.key, "returns": msgspec.Raw}
        try:
            if streams:
                async with node.stream(fallback, value, headers=marked, **options) as results:
                    async for item in results:
                        yield item
            else:
                with headers(marked):
                    result = await node.call(fallback, value, **options)
                yield result
        except NotFound as error:
            raise NotFound(f"{message_of(failure)}, and its fallback is missing: {error.message}") from error

    async def _versions_for(self, context: Context) -> list[str]:
        """Return the versions to try, in order.

        A header may pin one version. Otherwise the first is drawn by share, and calls with the same key draw the same
        one.
        """
        versions = self.versions()
        if (pinned := context.headers.get(f"{self.name}.version")) is not None:
            if pinned.strip() not in versions:
                known = ", ".join(map(repr, versions))
                raise NotFound(f"the model {self.name} has no version {pinned!r}", hint=f"its versions are {known}")
            return [pinned.strip()]
        if self._unshared is not None:
            await self._wait_for_share(context)
            versions = self.versions()
        if len(versions) < 2 and self._unshared is None:
            return list(versions)
        key = context.key
        # A number from 0 to 1: random, or derived from the key's 64-bit hash.
        point = self._kernel.rng.random() if key is None else int.from_bytes(rank_by(key)(self.name)) / 2**64
        return versions_in_order(self._shares, point)

    async def _wait_for_share(self, context: Context) -> None:
        """Wait for a version whose share is above 0, for up to half of the call's time."""
        loop, limit_s = self._kernel.loop, time_left_s(context) / 2
        while self.versions() and self._unshared is not None:
            since, wait_s = self._unshared
            if loop.time() >= since + min(wait_s, limit_s):
                return
            await asyncio.sleep(_SHARE_POLL_S)

    def _load_wait_s(self, others: Sequence[str], context: Context) -> float:
        """Return `Inference.load_wait_s` for a call that may go on to the versions `others`."""
        if not any(it.state == "loaded" for version in others for it in self._versions.get(version, ())):
            return 0.0
        # A key should keep its version, so its calls wait as long as they can.
        return min(time_left_s(context) / 2, _LOAD_WAIT_S if context.key is None else math.inf)

    async def _call_version(
        self, version: str, value: msgspec.Raw, context: Context, streams: bool, load_wait_s: float
    ) -> AsyncGenerator[Any]:
        """Yield the results from a replica of one version. Try another if it declines, or has not run the input."""
        own = self.replicas.get(version)
        size = (own and own.size_of(value)) or round(self._mean_size)  # an integer, so that `mine` returns to exactly 0
        failures: dict[str, Error] = {}
        declines = 0
        while len(failures) < _FAILURES_MAX and (
            candidates := [it for it in self.versions().get(version, ()) if it.node not in failures]
        ):
            node, cost_max, best_unit_s = self._choose(candidates, size, context.key)
            cost_max = cost_max if declines < _DECLINES_MAX else 0.0
            inference = Inference(self.name, version, value, streams, cost_max, best_unit_s, load_wait_s)
            known, has_begun, is_declined = self._loads[node, version], False, False
            known.mine += size
            try:
                async with contextlib.aclosing(self._send(node, inference, context)) as replies:
                    async for reply in replies:
                        if reply.is_loading:
                            raise _StillLoading
                        known.others, known.unit_s = reply.others, reply.unit_s
                        known.replied_at = self._kernel.loop.time()
                        self._mean_size += (max(reply.size, 1) - self._mean_size) / 8
                        if not (is_declined := reply.is_declined):
                            has_begun = True
                            yield reply.value
                if not is_declined:
                    return
                declines += 1
            except _StillLoading:  # no other replica is tried, because it would begin to load too
                message = f"version {version!r} of the model {self.name} is still loading"
                raise Unreachable(message, hint="see `fdn model ls`") from None
            except Error as error:
                if has_begun or not _may_fail_over(error):
                    raise
                failures[node] = error
            finally:
                known.mine -= size
        raise next(iter(failures.values()), Unreachable(f"no node has version {version!r} of the model {self.name}"))

    def _choose(self, candidates: Sequence[ReplicaPlacement], size: float, key: Key | None) -> tuple[str, float, float]:
        """Return the node for a request, with the fields `cost_max` and `best_unit_s` of its `Inference`."""
        # `STATES` has the best state first. If no replica is loaded, all routers use the first in rank order.
        state = min((it.state for it in candidates), key=STATES.index)
        version, nodes = candidates[0].version, [it.node for it in candidates if it.state == state]
        if state != "loaded":
            nodes = nodes[:1]
        if key is not None:
            sticky = self._sticky_nodes.pop((key, version), "")
            self._sticky_nodes[key, version] = sticky = sticky if sticky in nodes else node_of_key(key, nodes)
            if len(self._sticky_nodes) > self._keys_max:
                self._sticky_nodes.popitem(last=False)
            # With `cost_max` 0, the replica never declines.
            return sticky, 0.0, 0.0
        if len(nodes) == 1:
            return nodes[0], 0.0, 0.0
        known, now = [self._loads[node, version] for node in nodes], self._kernel.loop.time()
        best_unit_s = min((it.unit_s for it in known if it.unit_s), default=0.0)
        # Among equals, a replica that has never replied comes first, so that its speed becomes known.
        # Each tuple is the cost, whether the replica has ever replied, and its index in `nodes`.
        first, second, *_ = sorted(
            (it.cost(size, best_unit_s, now), it.replied_at > -math.inf, rank) for rank, it in enumerate(known)
        )
        me, own = self._kernel.identity.node, self.replicas.get(version)
        if own and me in nodes and size < first[0] and own.cost(size, best_unit_s) <= first[0] * _SLACK:
            return me, 0.0, 0.0  # no replica is idle, and the local one is about the best: save the network hop
        return nodes[first[2]], second[0] * _SLACK, best_unit_s

    def _send(self, node: str, inference: Inference, context: Context) -> AsyncGenerator[InferenceReply]:
        if node == self._kernel.identity.node:
            return self.replicas[inference.version].infer(inference, node)
        return self._send_remote(node, inference, time_left_s(context))

    async def _send_remote(self, node: str, inference: Inference, timeout_s: float) -> AsyncGenerator[InferenceReply]:
        kernel, body = self._kernel, body_of(inference, inference.value)
        if not inference.streams:
            with kernel.caller.attempts.begin(node, self.name, None):  # ends the wait if the node becomes suspect
                decoder = decoder_for(msgspec.Raw)
                reply = await kernel.caller.call(f"fdn.replica.run@{node}", body, timeout_s, decoder, None)
            yield read_message(reply, InferenceReply)
            return
        target = f"fdn.replica.generate@{node}"
        async with kernel.node.stream(target, body, returns=msgspec.Raw, timeout=timeout_s) as replies:
            async for reply in replies:
                yield read_message(reply, InferenceReply)


def time_left_s(context: Context) -> float:
    """Return the timeout of a call that continues the caller's call."""
    return min(max(context.remaining_s(), 0.001), _NO_LIMIT_S)


def _may_fail_over(error: BaseException) -> bool:
    """Return whether another replica may take the input. An input that may have killed its node is not passed on."""
    return isinstance(error, Error) and (error.retryable or bool(error.facts.get("abandoned")))
