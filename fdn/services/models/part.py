"""The part that serves a node's models, and autoscales their replicas.

There is no coordinator. Each node publishes its replica's state as a label in the registry. At each tick it reads all
labels, and `fdn.services.models.placement` decides whether this node loads or unloads.

A replica is *busy* when it has held several requests at once for `models.scale_after_s`. It then asks for one more
replica. A replica that should unload is `leaving` first, so that the routers stop choosing it.

The first model that an app declares loads the part, and so does `fdn model ls`.
"""

import asyncio
import collections
import contextlib
import dataclasses
import logging
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import ConfigError, Denied, NotFound, Unreachable
from fdn.handlers.services import Service
from fdn.messages.payloads import encode_value
from fdn.parts import PartOf
from fdn.registry.description import ServiceDescription
from fdn.registry.versions import version_key
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.parts.part import Part
from fdn.scopes.background import cancel
from fdn.scopes.context import Context
from fdn.services.models import placement
from fdn.services.models.carried_values import body_of, read_message
from fdn.services.models.declaration import DeclaredModel, DeclaredVote, share_of
from fdn.services.models.model_replica import ModelReplica
from fdn.services.models.placement import MODEL_LABEL, ReplicaPlacement
from fdn.services.models.requests import (
    Inference,
    ListModels,
    ModelInfo,
    ModelList,
    ReplicaInfo,
    ReportReplicas,
    WeightFiles,
    WeightsRequest,
)
from fdn.services.models.router import Router, time_left_s
from fdn.services.models.votes import run_vote
from fdn.services.models.weights import ModelWeights
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("ModelStats", "ModelsPart")

_log = logging.getLogger(__name__)
_TICK_S: Final = 0.5
_LEAVING_S: Final = 1.0  # the time for routers to learn that a replica is leaving
_FALLBACK_SHOWN_S: Final = 60.0


@dataclasses.dataclass(frozen=True)
class ModelStats:
    """The replicas of one node, each with the fields of `ReplicaInfo`."""

    replicas: tuple[dict[str, Any], ...]


@dataclasses.dataclass
class _HostedModel:
    """One version of a model on this node, with the state of its autoscaling.

    Attributes:
        share: The version's declared share of the traffic, or None.
        share_error: The last exception of the `share` function, so that it is logged once.
        loaded_count: The number of loaded replicas in the cluster at the last tick.
        busy_s: Rises while the replica has several requests, and falls otherwise. It restarts when `loaded_count`
            changes.
        left_at: The loop time at which the replica began to leave.
    """

    router: Router
    replica: ModelReplica
    weights: ModelWeights | None
    share: float | None = None
    share_error: str = ""
    was_loaded: bool = False  # whether any node has loaded this version since this node started
    loaded_count: int = 0
    busy_s: float = 0.0
    left_at: float = 0.0


class ModelsPart(Part):
    """Serves the declared models and votes, and decides twice a second whether this node loads or unloads a model."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self._declarations: list[DeclaredModel | DeclaredVote] = []
        self._settings = kernel.settings.section("models")
        self._routers: dict[str, Router] = {}
        # by model name and version
        self._hosted: dict[tuple[str, str], _HostedModel] = {}
        self._timer: asyncio.TimerHandle | None = None

    async def declare(self, declarations: Sequence[DeclaredModel | DeclaredVote]) -> tuple[()]:
        """Collect the declarations, which `on_declared` serves."""
        self._declarations += declarations
        return ()

    async def on_declared(self) -> None:
        """Serve the models and votes of the node's apps, before the node is ready.

        Raises:
            ConfigError: A name is taken, or two versions of a model do not fit together.
        """
        models = [it for it in self._declarations if isinstance(it, DeclaredModel)]
        if models and not self._hosted:
            self._serve("fdn.replica", _ReplicaService(self._find, self.kernel.identity.may_note), system=True)
        for name in dict.fromkeys(it.name for it in models):
            versions = [it for it in models if it.name == name]
            if len({it.version for it in versions}) < len(versions) or len({it.streams for it in versions}) > 1:
                hint = "give each declaration its own version=, and let all or none of them generate items"
                raise ConfigError(f"the declarations of the model {name!r} do not fit together", hint=hint)
            router = Router(name, self.kernel)
            newest = max((it.version for it in versions), key=version_key)
            self._serve(name, router.stream if versions[0].streams else router.call, version=newest)
            self._routers[name] = router
            for model in versions:
                self._add_replica(model, router)
            self._publish(name)
        for vote in self._declarations:
            if isinstance(vote, DeclaredVote):
                self._serve(vote.name, self._voter(vote))

    def on_ready(self) -> None:
        if self._hosted:
            self._timer = self.kernel.loop.call_later(_TICK_S, self._tick)

    def skip(self, seconds: float) -> None:
        """Move the idle timeouts and load retries `seconds` closer. Only a test passes more than 0."""
        for hosted in self._hosted.values():
            hosted.replica.used_at -= seconds
            hosted.replica.retry_at -= seconds

    async def close(self) -> None:
        cancel(self._timer)
        hosted, self._hosted = self._hosted.values(), {}
        await asyncio.gather(*(it.close() for each in hosted for it in (each.replica, each.weights) if it))

    def stats(self) -> ModelStats:
        return ModelStats(tuple(msgspec.structs.asdict(self._info(it)) for it in self._hosted.values()))

    def problems(self) -> Iterator[Problem]:
        node, now = self.kernel.identity.name, self.kernel.loop.time()

        def problem(kind: str, model: str, version: str, sentence: str, reason: str, **more: Any) -> Problem:
            subject, look = f"{model}/{version}".removesuffix("/") + f"@{node}", f"fdn model ls {model}"
            about = {"subject": subject, "look": look, "node": node, "service": model, **more}
            return Problem(kind=kind, sentence=sentence, reason=reason, **about)

        for (name, version), hosted in self._hosted.items():
            replica = hosted.replica
            if replica.error:
                is_loaded = any(it.state in ("loaded", "leaving") for it in hosted.router.versions().get(version, ()))
                sentence, level = f"The {replica.label} failed to load", "warning" if is_loaded else "critical"
                yield problem("model_load_failed", name, version, sentence, replica.error, level=level)
            elif replica.state == "loading" and (age_s := now - replica.loading_since) > self._settings.load_slow_s:
                sentence = f"The {replica.label} has been loading for {age_s:.0f} s"
                reason = "its weights are still arriving, or its `load` has not returned"
                yield problem("model_load_slow", name, version, sentence, reason, numbers={"loading_s": age_s})
            elif replica.no_progress_s > self._settings.run_slow_s:
                sentence = f"The {replica.label} has been running one batch for {replica.no_progress_s:.0f} s"
                reason = "its `run` has not returned; only isolated=True with timeout= can end it"
                numbers = {"running_s": replica.no_progress_s}
                yield problem("model_run_slow", name, version, sentence, reason, numbers=numbers)
        for name, router in self._routers.items():
            if now - router.last_fallback[0] < _FALLBACK_SHOWN_S:
                sentence = f"Calls of the model {name} on {node} went to {router.fallback} in the last minute"
                numbers = {"total_calls": router.fallbacks}
                yield problem("model_fallback", name, "", sentence, router.last_fallback[1], numbers=numbers)

    # -- requests

    @responds_to(ReportReplicas)
    async def _report(self, request: ReportReplicas) -> list[ReplicaInfo]:
        return [self._info(hosted) for hosted in self._hosted.values()]

    @responds_to(ListModels)
    async def _list(self, request: ListModels) -> ModelList:
        index = self.kernel.directory.index
        # `beyond` is None for the instances of this cluster.
        every = [it for it in index.every() if it.labels.get(MODEL_LABEL) == it.service and it.beyond is None]
        wanted = [it for it in every if request.name in ("", it.service)]
        if request.name and not wanted:
            names = ", ".join(sorted({it.service for it in every})[:20])
            hint = f"the models are {names}" if names else "declare a model with @app.model"
            raise NotFound(f"no node declares the model {request.name!r}", hint=hint)
        if not wanted:
            return ModelList([])
        members = {it.node_name for it in wanted}
        result = await self.ask_all(member_request := ReportReplicas(), members=members, timeout_s=request.timeout_s)
        found = collections.defaultdict[tuple[str, str], list[ReplicaInfo]](list)
        for replica in (it for reply in result.answers.values() for it in member_request.read_reply(reply)):
            if request.name in ("", replica.model):
                found[replica.model, replica.version].append(replica)
        for silent in (it for it in wanted if it.node_name in result.missing):
            for version in placement.placements(silent.service, [silent]):
                unknown = ReplicaInfo(model=silent.service, version=version, node=silent.node_name, state="unknown")
                found[silent.service, version].append(unknown)
        shares = {
            name: placement.traffic_shares(placement.placements(name, index.instances(name))) for name, _ in found
        }
        models = [_summed(found[name, it], shares[name].get(it, 0.0)) for name, it in sorted(found)]
        return ModelList(models, {name: msgspec.structs.asdict(why) for name, why in result.missing.items()})

    def _info(self, hosted: _HostedModel) -> ReplicaInfo:
        # All versions share one router, so only the first version reports its fallbacks.
        replica, is_first = hosted.replica, hosted.replica is next(iter(hosted.router.replicas.values()))
        return ReplicaInfo(
            model=replica.model.name,
            version=replica.model.version,
            node=self.kernel.identity.name,
            state=replica.state,
            waiting=len(replica.waiting),
            waiting_tokens=sum(job.size for job in replica.waiting),
            running=len(replica.running),
            tokens_per_s=round(1 / replica.unit_s, 1) if replica.unit_s else 0.0,
            fallbacks=hosted.router.fallbacks if is_first else 0,
            weights=hosted.weights.origin if hosted.weights else "",
            error=replica.error,
            **replica.counts,
        )

    # -- services

    def _serve(self, name: str, target: Any, **options: Any) -> None:
        # Use the widest limits, so that requests wait in the replicas' queues, where routers see them, and not in the
        # mailbox.
        calls = self.kernel.settings.calls
        service = Service(name, target, concurrency=calls.in_flight_max, mailbox_max=calls.mailbox_max, **options)
        self.kernel.dispatcher.add(service)

    def _add_replica(self, model: DeclaredModel, router: Router) -> None:
        """Create this node's replica of one version, still unloaded."""
        kernel, weights = self.kernel, None
        if model.weights is not None:
            weights = ModelWeights(model, model.weights, kernel, lambda: router.versions().get(model.version, ()))
            kernel.parts.watch_paths(weights.path_faults)
        fetch = weights.fetch if weights else None

        def on_change() -> None:
            if weights is not None and replica.state == "loaded":
                weights.on_loaded()
            self._publish(model.name)

        replica = ModelReplica(model, self._settings, kernel.identity.name, fetch, on_change, kernel.runner)
        router.replicas[model.version] = replica
        self._hosted[model.name, model.version] = hosted = _HostedModel(router, replica, weights)
        hosted.share = 0.0 if callable(model.share) else model.share

    def _voter(self, vote: DeclaredVote) -> Callable[..., Any]:
        async def voter(value: msgspec.Raw, context: Context) -> dict[str, Any]:
            timeout_s = time_left_s(context)
            return await run_vote(vote, lambda it: self.kernel.node.call(it, value, timeout=timeout_s, key=context.key))

        return voter

    def _find(self, model: str, version: str, caller: str) -> _HostedModel:
        """Return this node's version of a model for a request to `fdn.replica`.

        The caller must be a router of the model, or be allowed to call the model.
        """
        if (hosted := self._hosted.get((model, version))) is None:
            raise Unreachable(f"node {self.kernel.identity.name} has no version {version!r} of the model {model!r}")
        allows, routers = self.kernel.allows, self.kernel.directory.index.instances(model)
        if allows is not None and all(it.node != caller for it in routers) and not allows(caller, "call", model):
            raise Denied(f"node {caller} may not call the model {model}", hint="`fdn acl ls` lists the rules")
        return hosted

    # -- scaling

    def _tick(self) -> None:
        self._timer = self.kernel.loop.call_later(_TICK_S, self._tick)
        for hosted in self._hosted.values():
            self._read_share(hosted)
            self._scale(hosted, self.kernel.loop.time())
            if hosted.weights is not None:
                hosted.weights.follow_source(hosted.replica.reload)
        for name in self._routers:
            self._publish(name)

    def _scale(self, hosted: _HostedModel, now: float) -> None:
        """Update the replica's busy time, then load, unload or keep it. Each version is loaded at least once."""
        replica, model, me = hosted.replica, hosted.replica.model, self.kernel.identity.node
        placed = hosted.router.versions().get(model.version, ())
        held = sum(it.state in ("loaded", "leaving") for it in placed)
        step_s = _TICK_S if len(replica.waiting) + len(replica.running) > 1 and replica.state == "loaded" else -_TICK_S
        busy_s = min(max(hosted.busy_s + step_s, 0.0), self._settings.scale_after_s + _TICK_S)
        hosted.busy_s, hosted.loaded_count = busy_s if held == hosted.loaded_count else 0.0, held
        hosted.was_loaded |= held > 0
        if replica.state in ("loaded", "leaving"):
            is_idle = not (replica.request_count or replica.running) and now - replica.used_at >= model.idle_s
            if not placement.should_leave(me, placed, model.replicas_min, model.replicas_max, is_idle):
                replica.set_state("loaded")
            elif replica.state == "loaded":
                hosted.left_at = now
                replica.set_state("leaving")
            elif not replica.request_count and now - hosted.left_at >= _LEAVING_S:
                replica.unload()
        elif not self.kernel.is_ready():
            return
        elif replica.state == "failed":
            if now >= replica.retry_at:
                replica.load()
        # The minimum is at least 1 until some node has loaded this version.
        elif placement.should_load(me, placed, max(model.replicas_min, not hosted.was_loaded), model.replicas_max):
            replica.load()

    def _read_share(self, hosted: _HostedModel) -> None:
        """Evaluate a `share` function. If it raises, the last share stays."""
        if callable(share := hosted.replica.model.share):
            try:
                hosted.share, hosted.share_error = share_of("share", share(self.kernel.node)), ""
            except Exception as error:
                if hosted.share_error != repr(error):
                    _log.exception(
                        "the share function of %s failed; its share stays %s", hosted.replica.label, hosted.share
                    )
                hosted.share_error = repr(error)

    def _publish(self, name: str) -> None:
        """Publish the state of this node's replicas of a model as labels in the registry."""
        labels = {MODEL_LABEL: name}
        for (model, version), hosted in self._hosted.items():
            if model == name:
                is_busy = hosted.busy_s >= self._settings.scale_after_s
                # The number of replicas that this one asks for: one more if it is busy and a node is free, and
                # otherwise 0.
                wants = (
                    hosted.loaded_count + 1
                    if is_busy and hosted.loaded_count < len(hosted.router.versions().get(version, ()))
                    else 0
                )
                files = (hosted.weights.revision, hosted.weights.loaded_id) if hosted.weights else ()
                # The node is left empty, because the label belongs to this node's own registry entry.
                placed = ReplicaPlacement("", version, hosted.replica.state, wants, hosted.share, *files)
                labels.update([placement.replica_label(placed)])
        # After `close` there is no replica, and nothing is published.
        if len(labels) > 1:
            self.kernel.own_services.redescribe(ServiceDescription(name, labels))


class _ReplicaService:
    """The system service `fdn.replica`, through which other nodes reach this node's replicas and weights."""

    def __init__(self, find: Callable[[str, str, str], _HostedModel], may_note: Callable[[], bool]) -> None:
        self._find = find
        self._may_note = may_note

    async def run(self, body: msgspec.Raw, context: Context) -> Any:
        async with contextlib.aclosing(self.generate(body, context)) as replies:
            return await anext(replies)

    async def generate(self, body: msgspec.Raw, context: Context) -> AsyncGenerator[Any]:
        inference = read_message(body, Inference)
        replica = self._find(inference.model, inference.version, context.caller).replica
        async with contextlib.aclosing(replica.infer(inference, context.caller)) as replies:
            async for reply in replies:
                yield body_of(reply, encode_value(reply.value, self._may_note, is_result=True))

    async def weights(self, wanted: WeightsRequest, context: Context) -> WeightFiles:
        weights = self._find(wanted.model, wanted.version, context.caller).weights
        return await weights.offer(wanted) if weights else WeightFiles()


def _summed(nodes: list[ReplicaInfo], share: float) -> ModelInfo:
    """Sum the replicas of one version into its row for the cluster."""

    def total(field: str) -> int:
        return sum(getattr(node, field) for node in nodes)

    return ModelInfo(
        name=nodes[0].model,
        version=nodes[0].version,
        share=round(share, 4),
        replicas=sum(node.state in ("loaded", "leaving") for node in nodes),
        waiting=total("waiting"),
        waiting_tokens=total("waiting_tokens"),
        requests=total("requests"),
        failed=total("failed"),
        batch_mean=round(total("batched") / max(total("batches"), 1), 2),
        batch_max=max(node.batch_max for node in nodes),
        padding=round(1 - total("tokens") / total("padded_tokens"), 4) if total("padded_tokens") else 0.0,
        nodes=sorted(nodes, key=lambda node: node.node),
    )
