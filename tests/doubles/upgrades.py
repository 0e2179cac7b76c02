"""Data directories of a cluster whose upgrade from the last release is not confirmed yet."""

from fdn.runtime.membership.identity import establish_identity
from fdn.runtime.membership.version_gate import OLDEST_VERSION


def leave_unconfirmed(cluster, count):
    """Prepare the first `count` nodes of a `ProcessCluster`, so that they admit nodes of the last release."""
    for number in range(1, count + 1):
        identity = establish_identity(f"n{number}", str(cluster.folder / f"n{number}.data"))
        identity.confirm(OLDEST_VERSION)
        identity.release()
