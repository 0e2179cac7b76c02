"""Data directories of a cluster whose upgrade from the last release is not confirmed yet."""

from fdn.runtime.membership.identity import establish_identity
from fdn.runtime.membership.version_gate import OLDEST_VERSION


def leave_unconfirmed(cluster, count):
    """Prepare the first `count` nodes of a `ProcessCluster`, so that they admit nodes of the last release."""
    for number in range(1, count + 1):
        identity = establish_identity(f"n{number}", str(cluster.folder / f"n{number}.data"))
        identity.confirm(OLDEST_VERSION)
        identity.release()


async def restart_unconfirmed(cluster, name):
    """Restart the only node of a virtual `Cluster` as if it had been upgraded, and return it."""
    identity = cluster[name]._identity
    await cluster.stop(name)
    identity.confirm(OLDEST_VERSION)
    return await cluster.start(name)
