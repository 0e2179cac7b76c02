"""A lease in the key-value store that lets one node decide for the cluster, and fences that node's writes.

The lease is an ephemeral entry with the holder's id, so it ends with the holder's session. Each write compares the
lease's revision. A holder that was replaced while it was frozen or cut off therefore writes nothing.
"""

from collections.abc import Collection, Mapping

from fdn.coordination.key_value.metadata_store import MetadataStore, StoredEntry

__all__ = ("FencedLease",)


class FencedLease:
    """One node's view of a lease. The caller chooses the candidate, and calls one method at a time.

    Args:
        key: The key of the lease.
        me: This node's id.

    Attributes:
        holder: The id of the node that held the lease at the last read or write, or empty.
    """

    def __init__(self, store: MetadataStore, key: str, me: str) -> None:
        self._store = store
        self._lease = StoredEntry(key)
        self._me = me
        self.holder = ""

    async def read(self) -> StoredEntry | None:
        """Read the lease. Return None if no node has written under it since this node's last `adopt` or `write`."""
        lease = await self._store.read(self._lease.key)
        return None if lease.revision and lease.revision == self._lease.revision else lease

    def adopt(self, lease: StoredEntry) -> None:
        """Accept the result of `read`. Call this after reading the entries that the lease guards."""
        self._lease, self.holder = lease, (lease.value or b"").decode(errors="replace")

    async def write(self, unchanged: Collection[StoredEntry], values: Mapping[str, bytes | None], *, take: bool) -> int:
        """Write `values`, unless the lease or an entry of `unchanged` has changed. `take` takes or keeps the lease.

        Returns:
            The new revision, or 0 if another writer came first.
        """
        lease, key = self._lease, self._lease.key
        self._lease = StoredEntry(key)  # forget the lease, because the outcome of the write may stay unknown
        own = {key: self._me.encode()} if take else {}
        revision = await self._store.replace([*unchanged, lease], {**values, **own}, ephemeral=own)
        if revision and take:
            self.adopt(StoredEntry(key, own[key], revision))
        return revision
