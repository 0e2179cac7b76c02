"""A lease in the key-value store that lets one node decide for the cluster, and fences that node's writes.

The lease is an ephemeral entry with the holder's id, so it ends with the holder's session. Each write compares the
lease's revision. A holder that was replaced while it was frozen or cut off therefore writes nothing.
"""

from collections.abc import Collection, Mapping

from fdn.coordination.key_value.desired import DesiredRows, StoredRow

__all__ = ("Decider",)


class Decider:
    """One node's view of a lease. The caller chooses the candidate, and calls one method at a time.

    Args:
        key: The key of the lease.
        me: This node's id.

    Attributes:
        holder: The id of the node that held the lease at the last read or write, or empty.
    """

    def __init__(self, rows: DesiredRows, key: str, me: str) -> None:
        self._rows = rows
        self._lease = StoredRow(key)
        self._me = me
        self.holder = ""

    async def read(self) -> StoredRow | None:
        """Read the lease. Return None if no node has written under it since this node's last `adopt` or `write`."""
        lease = await self._rows.read(self._lease.key)
        return None if lease.revision and lease.revision == self._lease.revision else lease

    def adopt(self, lease: StoredRow) -> None:
        """Accept the result of `read`. Call this after reading the entries that the lease guards."""
        self._lease, self.holder = lease, (lease.value or b"").decode(errors="replace")

    async def write(self, unchanged: Collection[StoredRow], values: Mapping[str, bytes | None], *, take: bool) -> int:
        """Write `values`, unless the lease or an entry of `unchanged` has changed. `take` takes or keeps the lease.

        Returns:
            The new revision, or 0 if another writer came first.
        """
        lease, key = self._lease, self._lease.key
        self._lease = StoredRow(key)  # forget the lease, because the outcome of the write may stay unknown
        own = {key: self._me.encode()} if take else {}
        revision = await self._rows.replace([*unchanged, lease], {**values, **own}, ephemeral=own)
        if revision and take:
            self.adopt(StoredRow(key, own[key], revision))
        return revision
