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
            roles = [member.raft_status.role for member in cluster[0].members() if member.raft_status is not None]
            return len([role for role in roles if role in ("leader", "voter")])

        await until(lambda: voting() == 3, "three vote")
        yield cluster


def in_role(cluster, role):
    return [cluster[it.name] for it in cluster[0].members() if it.raft_status and it.raft_status.role == role]


async def leader_and(cluster, role):
    await cluster[0].kv.put("k", "before")
    await until(lambda: len(in_role(cluster, "voter")) == 2, "three members vote")
    return in_role(cluster, "leader")[0], in_role(cluster, role)[0]


def problems(node):
    return {it.name: it.raft_status.problems for it in node.members() if it.raft_status and it.raft_status.problems}
