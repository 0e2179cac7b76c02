"""A cluster that can lose a node."""

import contextlib
from collections.abc import AsyncIterator, Sequence

from fdn.app import App
from fdn.testing import Cluster, until

__all__ = ("in_role", "leader_and", "problems", "three_voters")


@contextlib.asynccontextmanager
async def three_voters(app: App | Sequence[App] = ()) -> AsyncIterator[Cluster]:
    async with Cluster(3, app=app) as cluster:
        await cluster[2].kv.put("first", "1")

        def voting() -> int:
            roles = [member.standing.role for member in cluster[0].members() if member.standing is not None]
            return len([role for role in roles if role in ("leader", "voter")])

        await until(lambda: voting() == 3, "three vote")
        yield cluster


def in_role(cluster, role):
    return [cluster[it.name] for it in cluster[0].members() if it.standing and it.standing.role == role]


async def leader_and(cluster, role):
    await cluster[0].kv.put("k", "before")
    await until(lambda: len(in_role(cluster, "voter")) == 2, "three members vote")
    return in_role(cluster, "leader")[0], in_role(cluster, role)[0]


def problems(node):
    return {it.name: it.standing.problems for it in node.members() if it.standing and it.standing.problems}
