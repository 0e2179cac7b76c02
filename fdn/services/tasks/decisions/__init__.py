"""The task state machine of a partition's leader. Callers pass in the time; it uses no loop, clock or socket.

Its driver is `TaskLeader`, which commits the changed rows before it sends any reply.

| module | job |
|---|---|
| `queue` | the entry point for one task name: admission, run outcomes, retries and expiry |
| `ledger`, `rows`, `timers`, `files` | the stored rows of one name, their indexes, and the write buffer |
| `workflow_rows`, `inbox`, `child_ends` | the histories, signals and child tasks of workflows |
| `granting`, `keys`, `shared_limits`, `misfits` | which task starts on which node, and when |
| `unique`, `spellings`, `timetable` | unique and debounced tasks, aliases of keys, and schedules |
| `crashes`, `pauses` | tasks that kill their nodes, and nodes that were wrongly declared dead |
| `reindexing`, `future_times` | repairs after a change of options, and after a clock error |
| `views`, `ignored_options` | results of queries, and warnings about submissions |
"""

__all__ = ()
