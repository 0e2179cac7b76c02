"""The task state machine of a partition's leader. Callers pass in the time; it uses no loop, clock or socket.

Its driver is `TaskLeader`, which commits the changed rows before it sends any reply.

| module | job |
|---|---|
| `task_queue` | the entry point for one task name: run outcomes, retries and expiry |
| `task_admission`, `workflow_lifecycle` | new tasks, and the changes of state that only workflows have |
| `task_store`, `write_buffer`, `time_index`, `task_files` | the stored rows of one name, and their indexes |
| `workflow_store`, `workflow_inbox`, `child_tasks` | the histories, signals and child tasks of workflows |
| `task_assignment`, `key_limits`, `shared_limits`, `parked_tasks` | which task starts on which node, and when |
| `unique_keys`, `key_aliases`, `periodic_scheduler` | unique and debounced tasks, aliases of keys, and schedules |
| `crashes`, `false_deaths` | tasks that kill their nodes, and nodes that were wrongly declared dead |
| `reindexing`, `clock_correction` | repairs after a change of options, and after a clock error |
| `task_views` | results of queries |
"""

__all__ = ()
