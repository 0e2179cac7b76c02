"""Settings of Raft, with their units and trade-offs."""

import math

import msgspec

__all__ = ("RaftSettings",)

_ELECTION_ROUND_TRIPS = 4  # the shortest election timeout: a reply still arrives after one lost packet


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """How a group elects, replicates and compacts. All members should use the same values, except for `priority`.

    Attributes:
        heartbeat_interval_s: Time between a leader's heartbeats. A shorter time detects a silent leader sooner; each
            heartbeat costs one message per follower.
        election_timeout_s: T. A follower that has heard no leader for T up to 2T starts an election. A leader that has
            not heard a majority for T steps down. A voter that heard the leader within T refuses to vote. Raising it
            tolerates longer pauses, and delays every failover that no closed connection announces. Dissertation section
            3.9 recommends ten times the round trip; keep it at several heartbeats.
        stagger_s: Followers that lost their connection to the leader start elections this far apart, the most
            up-to-date first. It should exceed a round trip and an fsync, so that the first has won before the second
            starts.
        priority: Among the followers that hold all committed entries, those with a higher priority campaign first. It
            never prevents an election.
        quiescent_round_s: A group that was idle for this long quiesces, and then has one heartbeat round in this time.
            A higher value saves messages, and a leader that hears nobody steps down that much later. With 0, this
            member keeps its group from quiescing.
        lease_s: How long voters promise a leader to elect no other, counted from each heartbeat; 0 for no leases. With
            it, lease reads need no round trip, and a closed connection no longer speeds up an election. It must be at
            most `election_timeout_s`, and is useful only above `heartbeat_interval_s`.
        lease_idle_s: The leader requests leases until no lease read has occurred for this long. The next such read
            costs a round trip; raising this spares infrequent readers that cost.
        clock_drift_max: How far two nodes' clocks may drift apart, as a share of the elapsed time. The leader shortens
            its lease by that share. A machine past this bound may read stale values under a lease, never with
            ReadIndex.
        disk_timeout_s: A leader whose disk has finished no write for this long transfers its leadership. The followers
            commit without its disk, but it can accept no more than `uncommitted_bytes_max`. Raising it tolerates slower
            disks.
        defer_s: During a streak of commits, a follower outside their majority gets one append in this time. A commit
            notice then waits this long for an append to carry it. 0 sends everything at once.
        defer_after_commits: The length of such a streak. Shorter bursts reach every follower at once.
        append_bytes_max: Bytes of entries in one message. A single larger entry is sent alone.
        append_entries_max: Entries in one message.
        inflight_messages_max: Appends in flight to one follower. At the limit, the leader waits for replies.
        inflight_bytes_max: Bytes in flight to one follower.
        uncommitted_bytes_max: Bytes of a leader's entries that are not yet committed, or not yet on its own disk. The
            proposal that crosses the limit is accepted, and later ones are refused.
        proposal_bytes_max: Bytes of one proposal. Larger ones are refused. The default, 2 MiB and 64 KiB, fits a
            compare-and-swap of one 1 MiB value for another.
        apply_bytes_max: Bytes of entries in one `Apply`. Raising it makes a restarted node ready a little sooner, and
            unresponsive for longer stretches until then.
        reads_max: Reads that wait for their confirmation, on one node. Further reads are refused.
        snapshot_after_bytes: Bytes applied since the last snapshot after which a new one is taken. Raising it costs
            memory and restart time, and saves snapshots.
        snapshot_small_after_bytes: A small state is cheap to write. Its snapshot is taken after this many bytes, or
            after four times the size of the last snapshot if that is more.
        snapshot_after_entries: Entries applied since the last snapshot after which a new one is taken.
        trailing_entries: Entries kept behind the snapshot, so that a slightly lagging follower needs no snapshot.
        trailing_bytes: The bytes of the entries that are kept behind the snapshot.
        snapshot_chunk_bytes: A snapshot is sent in chunks of this size, one at a time to each follower.
        snapshot_chunk_timeout_s: If a chunk gets no reply for this long, the leader asks the follower where to resume.
        catch_up_timeout_s: A newcomer that has not caught up by then does not become a voter; it stays a learner.
        logs_first_voters: Whether a leader's first entry repeats the configuration of index 0. An initial voter that
            began with an empty log learns the configuration that way.
        history_count: Role changes kept, with their causes.
    """

    heartbeat_interval_s: float = 0.05
    election_timeout_s: float = 0.25
    stagger_s: float = 0.01
    priority: int = 0
    quiescent_round_s: float = 0.0
    lease_s: float = 0.0
    lease_idle_s: float = 10.0
    clock_drift_max: float = 0.05
    disk_timeout_s: float = 2.0
    defer_s: float = 0.0
    defer_after_commits: int = 16
    append_bytes_max: int = 262_144
    append_entries_max: int = 4096
    inflight_messages_max: int = 64
    inflight_bytes_max: int = 4_194_304
    uncommitted_bytes_max: int = 16_777_216
    proposal_bytes_max: int = 2_162_688
    apply_bytes_max: int = 16_384
    reads_max: int = 16_384
    snapshot_after_bytes: int = 67_108_864
    snapshot_small_after_bytes: int = 16_777_216
    snapshot_after_entries: int = 100_000
    trailing_entries: int = 10_000
    trailing_bytes: int = 33_554_432
    snapshot_chunk_bytes: int = 65_536
    snapshot_chunk_timeout_s: float = 1.0
    catch_up_timeout_s: float = 60.0
    history_count: int = 32
    logs_first_voters: bool = False

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if name in ("priority", "logs_first_voters"):
                continue
            if not math.isfinite(value) or value < 0 or (value == 0 and name not in _MAY_BE_ZERO):
                raise ValueError(f"{name} is {value}; it must be above 0")
        if self.election_timeout_s < 2 * self.heartbeat_interval_s:
            raise ValueError(
                f"election_timeout_s is {self.election_timeout_s}, heartbeat_interval_s {self.heartbeat_interval_s}; "
                "the timeout must be twice the interval at least, so that one lost heartbeat starts no election"
            )
        if self.lease_s > self.election_timeout_s:
            raise ValueError(
                f"lease_s is {self.lease_s}, election_timeout_s {self.election_timeout_s}; "
                "voters promise for one election timeout at most"
            )
        if self.clock_drift_max >= 1:
            raise ValueError(f"clock_drift_max is {self.clock_drift_max}; it is a share and must be below 1")

    def for_round_trip(self, round_trip_s: float) -> "RaftSettings":
        """Return these settings with timeouts that suit a round trip. No time gets shorter, and no lease changes."""
        timeout_s = _ELECTION_ROUND_TRIPS * round_trip_s
        if timeout_s <= self.election_timeout_s:
            return self
        return msgspec.structs.replace(
            self,
            election_timeout_s=timeout_s,
            stagger_s=max(self.stagger_s, round_trip_s),
            snapshot_chunk_timeout_s=max(self.snapshot_chunk_timeout_s, 2 * timeout_s),
        )


_MAY_BE_ZERO = frozenset(
    {"quiescent_round_s", "lease_s", "defer_s", "defer_after_commits", "clock_drift_max", "trailing_entries"}
)
