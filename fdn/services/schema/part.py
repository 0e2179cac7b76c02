"""The part that serves `fdn.schema.*`: it describes this node's apps, and merges the documents of all members."""

import asyncio
from typing import Any

from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.parts.part import Part
from fdn.scopes.background import as_future
from fdn.services.schema.requests import ClusterSchema, DescribeCluster, DescribeMember
from fdn.services.schema.signature_document import describe_apps, merge, mixed_names
from fdn.transports.offload import offload

__all__ = ("SchemaPart",)


class SchemaPart(Part):
    """Loaded by the first request. A node's apps cannot change, so it describes them once."""

    _own: "asyncio.Future[dict[str, Any]] | None" = None

    @responds_to(DescribeMember)
    async def _member(self, request: DescribeMember) -> tuple[float, dict[str, Any]]:
        kernel = self.kernel
        if self._own is None:
            self._own = as_future(offload(describe_apps, kernel.node._apps, kernel.injected))
        own = await asyncio.shield(self._own)  # if this request times out, the next one reuses the work
        return kernel.wall() - (kernel.loop.time() - kernel.started_at), own

    @responds_to(DescribeCluster)
    async def _cluster(self, request: DescribeCluster) -> ClusterSchema:
        result = await self.ask_all(DescribeMember(), timeout_s=request.timeout_s)
        replies = {name: DescribeMember().read_reply(it) for name, it in result.answers.items()}
        documents = [document for _, document in sorted(replies.values(), key=lambda it: -it[0])]
        view = self.kernel.view()
        by_version: dict[str, list[dict[str, Any]]] = {}
        for name, (_, document) in replies.items():
            member = view.named(name)
            by_version.setdefault(member.version if member else "", []).append(document)
        missing = {name: str(why.reason) for name, why in result.missing.items() if why.reason not in ("left", "dead")}
        return ClusterSchema(await offload(merge, documents), missing, await offload(mixed_names, by_version))
