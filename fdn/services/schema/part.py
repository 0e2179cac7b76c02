"""The part that serves `fdn.schema.*`: it describes this node's apps, and merges the documents of all members."""

import asyncio
from typing import Any

from fdn.background import as_future
from fdn.runtime.control.responding import answers
from fdn.runtime.parts.part import Part
from fdn.services.schema.document import describe_apps, merge, mixed_names
from fdn.services.schema.requests import ClusterSchema, DescribeCluster, DescribeMember
from fdn.transports.offload import offload

__all__ = ("SchemaPart",)


class SchemaPart(Part):
    """Loaded by the first request. A node's apps cannot change, so it describes them once."""

    _own: "asyncio.Future[dict[str, Any]] | None" = None

    @answers(DescribeMember)
    async def _member(self, request: DescribeMember) -> tuple[float, dict[str, Any]]:
        kernel = self.kernel
        if self._own is None:
            self._own = as_future(offload(describe_apps, kernel.node._apps, kernel.injected))
        own = await asyncio.shield(self._own)  # if this request times out, the next one reuses the work
        return kernel.wall() - (kernel.loop.time() - kernel.started_at), own

    @answers(DescribeCluster)
    async def _cluster(self, request: DescribeCluster) -> ClusterSchema:
        asked = await self.ask_all(DescribeMember(), timeout_s=request.timeout_s)
        answered = {name: DescribeMember().read_answer(it) for name, it in asked.answers.items()}
        documents = [document for _, document in sorted(answered.values(), key=lambda it: -it[0])]
        view = self.kernel.view()
        by_version: dict[str, list[dict[str, Any]]] = {}
        for name, (_, document) in answered.items():
            member = view.named(name)
            by_version.setdefault(member.version if member else "", []).append(document)
        missing = {name: str(why.reason) for name, why in asked.missing.items() if why.reason not in ("left", "dead")}
        return ClusterSchema(await offload(merge, documents), missing, await offload(mixed_names, by_version))
