"""The part `supervision`: runs the node's children, and forwards requests to the leader of the trees.

On the node that leads the trees' partition, it also provides their `TreeStore`.
"""

import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from fdn.declarations import DeclaredService
from fdn.errors import BadRequest, NotFound
from fdn.parts import PartOf
from fdn.registry.description import ServiceDescription
from fdn.registry.instance import Instance
from fdn.registry.match_expressions import parse_match
from fdn.runner.default_names import DefaultNames
from fdn.runtime.membership.view import NodeState, View
from fdn.runtime.parts.part import Part
from fdn.services.partitions.part import PartitionsPart
from fdn.services.partitions.tenant import Table
from fdn.services.supervision.child_host import ChildHost
from fdn.services.supervision.declaration import ChildFunction
from fdn.services.supervision.messages import CAPABILITY, PARTITION, TENANT, TreeRequest
from fdn.services.supervision.requests import (
    ChangeTree,
    ChildList,
    ChildSpec,
    DeathPage,
    ListChildren,
    ReadDeaths,
    ScaleTree,
    SpawnTree,
    StopTree,
)
from fdn.services.supervision.settings import SupervisionSettings
from fdn.services.supervision.tree_store import TreeStore
from fdn.system_requests.typed import A, Request
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("SupervisionPart",)

_DEPTH_MAX: Final = 16
_LAGGING_MS: Final = 100  # a node whose event loop lags more gets a child only if no other node fits


class SupervisionPart(Part):
    """Supervision on one node. An app with a child, the first request, or the trees' partition loads it."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self._settings: SupervisionSettings = kernel.settings.section("supervision")
        self._host = ChildHost(
            kernel.generation,
            kernel.wall(),
            self._settings,
            kernel.injected,
            self._request_leader,
            kernel.runner,
            lambda: not kernel.is_ready(),
        )
        self._default_names = DefaultNames("child", kernel)

    async def declare(self, declarations: Sequence[ChildFunction]) -> Iterable[DeclaredService]:
        return map(self._serve, declarations)

    def _serve(self, declared: ChildFunction) -> DeclaredService:
        """Add an app's child, and return the service that represents it in the registry."""
        declared.check()
        self._host.functions[declared.name] = declared
        if declared.origin:
            self._default_names.add(declared.name, declared.origin)
        return DeclaredService(
            name=declared.name,
            target=_ChildService(self, declared.name),
            version="",
            capabilities=(CAPABILITY,),
            concurrency=None,
            mailbox_max=None,
            threads=0,
            description=ServiceDescription(declared.name),
            checks=(),
            retries=0,
        )

    def lead(self, table: Table) -> TreeStore:
        """Return the tenant of the partition that this node has begun to lead."""
        return TreeStore(table, self._settings, self.kernel.wall, self._candidates)

    async def respond(self, request: Request[A], timeout_s: float | None, function: str = "") -> A:
        """Validate an `fdn.child.*` request, forward it to the leader of the trees, and return the result.

        With `function`, the request may touch only trees that run nothing but that function.
        """
        if isinstance(request, SpawnTree | ChangeTree):
            self._check(request.tree, depth=0)
            if not self.kernel.identity.may_note():  # a member of another cluster knows only its own gate
                request.tree = request.tree.without_notes()
        partitions = await self.kernel.load(PartitionsPart)
        if not isinstance(request, SpawnTree | ChangeTree) and not await partitions.exists():
            if name := getattr(request, "name", ""):
                raise NotFound(
                    f"no supervision tree is named {name!r}", hint="`fdn actor tree` lists them", unknown_id=True
                )
            # Only the list of all trees has no name. Without partitions it is empty.
            return cast("A", ChildList())
        message = TreeRequest(
            request.NAME, msgspec.Raw(msgspec.msgpack.encode(request)), function, partitions.new_request_id()
        )
        timeout_s = timeout_s or self.kernel.settings.calls.timeout_s + getattr(request, "wait_s", 0.0)
        reply = await self._request_leader(msgspec.msgpack.encode(message), timeout_s)
        result = request.read_reply(msgspec.msgpack.decode(reply))
        if isinstance(result, ChildList):
            self._mark_wedged(result)
        return result

    async def on_declared(self) -> None:
        self._default_names.publish()

    def on_ready(self) -> None:
        if self._host.functions:
            self._host.start()

    def on_view(self, view: View) -> None:
        for store in self._stores():
            store.advance_all(unplaced_only=True)
        self._default_names.on_view(view)

    def idle_s(self) -> float:
        return min((store.idle_s() for store in self._stores()), default=math.inf)

    def skip(self, seconds: float) -> None:
        """Act on the restarts that have become due after a jump of the wall clock."""
        for store in self._stores():
            store.advance_all()

    async def drain(self) -> None:
        # The children that stop last keep their whole `stop_timeout_s` within the drain.
        drain_s = self.kernel.settings.drain_timeout_s
        await self._host.drain(max(0.0, min(drain_s / 2, drain_s - self._settings.stop_timeout_s)))

    def unfinished(self) -> int:
        return len(self._host)

    async def leave(self) -> None:
        await self._host.leave()

    async def close(self) -> None:
        await self._host.close()

    def problems(self) -> Iterable[Problem]:
        of_trees = [each for store in self._stores() for each in store.problems()]
        return [*of_trees, *self._host.problems(self.kernel.identity.name)]

    def _mark_wedged(self, listed: ChildList) -> None:
        """Give each child of a wedged node that reason. The child stays there, because it may be what blocks."""
        wedged = {it.name for it in self.kernel.view().members.values() if it.state is NodeState.WEDGED}
        for index, child in enumerate(listed.children):
            if child.node in wedged:
                reason = f"the event loop of {child.node} is blocked; restart that node"
                listed.children[index] = msgspec.structs.replace(child, reason=reason)

    def _stores(self) -> list[TreeStore]:
        partitions: PartitionsPart | None = self.kernel.started("partitions")
        return cast("list[TreeStore]", [*partitions.local_tenants(TENANT).values()] if partitions else [])

    async def _request_leader(self, message: bytes, timeout_s: float) -> bytes:
        return await (await self.kernel.load(PartitionsPart)).request_tenant(
            PARTITION, TENANT, message, timeout=timeout_s
        )

    def _instances(self, function: str) -> list[Instance]:
        found = self.kernel.directory.index.instances(function)
        # `CAPABILITY` marks the service of a child, and `beyond` is None for an instance of this cluster.
        return [each for each in found if CAPABILITY in each.capabilities and each.beyond is None]

    def _candidates(self, spec: ChildSpec) -> list[tuple[Any, Instance]]:
        """Return the instances that may run a child, each with its rank: `match` preferences first, then lag."""
        members, match, found = self.kernel.view().members, parse_match(spec.match) if spec.match else None, []
        for each in self._instances(spec.function):
            if each.is_well and each.node in members and spec.on in ("", each.node_name, each.node):
                # `match` tests the node's tags, so they take the place of the instance's labels.
                tagged = msgspec.structs.replace(each, labels=members[each.node].tags)
                if match is None or match.test(tagged):
                    score = match.score(tagged) if match else 0
                    found.append(((-score, members[each.node].lag_ms > _LAGGING_MS), each))
        return found

    def _check(self, spec: ChildSpec, depth: int) -> None:
        """Refuse a tree that could never run, so that a misspelt name fails instead of waiting for ever."""
        if bool(spec.function) == bool(spec.children) or (depth == 0 and (spec.function or spec.count > 1)):
            hint = "a child has a function; a supervisor has children; the root is one supervisor"
            raise BadRequest(f"{spec.name} is neither a child nor a supervisor", hint=hint)
        if depth > _DEPTH_MAX:
            raise BadRequest(f"{spec.name} lies below more than {_DEPTH_MAX} supervisors", hint="flatten the tree")
        for each in spec.children:
            self._check(each, depth + 1)
        if spec.match:
            parse_match(spec.match)
        if spec.on and self.kernel.view().named(spec.on) is None:
            raise NotFound(f"no member is named {spec.on!r}", hint="`fdn members` lists them")
        # A lifespan runs before the node has added its apps' children.
        own = (it for app in self.kernel.node._apps for it in app.children if it.name == spec.function)
        if (declared := next(own, None)) is not None:
            declared.arguments(spec.noted or spec.arguments)
        elif spec.function and not self._instances(spec.function):
            known = sorted({it.service for it in self.kernel.directory.index.every() if CAPABILITY in it.capabilities})
            hint = f"the running nodes have {', '.join(known) or 'no @app.child'}"
            raise NotFound(f"no running node has the child {spec.function!r}", hint=hint)


class _ChildService:
    """The service of one child's function: it spawns and manages trees that run only that function.

    A cluster that exports this service lets a federated cluster do so.
    """

    def __init__(self, part: SupervisionPart, function: str) -> None:
        self._part, self._function = part, function

    async def spawn(self, request: SpawnTree) -> None:
        await self._part.respond(request, None, self._function)

    async def change(self, request: ChangeTree) -> None:
        await self._part.respond(request, None, self._function)

    async def scale(self, request: ScaleTree) -> None:
        await self._part.respond(request, None, self._function)

    async def ls(self, request: ListChildren) -> ChildList:
        return await self._part.respond(request, None, self._function)

    async def stop(self, request: StopTree) -> bool:
        return await self._part.respond(request, None, self._function)

    async def deaths(self, request: ReadDeaths) -> DeathPage:
        return await self._part.respond(request, None, self._function)
