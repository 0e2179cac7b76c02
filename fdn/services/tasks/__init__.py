"""Tasks: function calls that are stored in the partitions until they have run.

| module | job |
|---|---|
| `decorator`, `definition`, `context`, `api` | what users declare, receive and call |
| `task_run`, `groups`, `controls` | the handles of a task, a group and a name |
| `requests`, `messages` | a user's requests to a node, and a node's requests to a partition's leader |
| `records`, `rows`, `files`, `queue`, `workflow_rows` | the stored form and the leader's decisions; pure |
| `granting`, `keys`, `shared_limits`, `misfits` | which task starts where and when; pure |
| `unique`, `timetable`, `crashes` | unique keys, schedules, and the evidence against a task; pure |
| `leader` | drives the queues of one partition |
| `runner`, `execution`, `deadlocks` | pull tasks to a node, run their functions, and watch their waits |
"""

__all__ = ()
