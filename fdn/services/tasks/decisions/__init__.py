"""The decisions of a partition's leader. They are handed the time, and touch no loop, clock or socket.

| module | job |
|---|---|
| `queue` | admission, the ends of runs, retries and expiry of one name |
| `ledger`, `rows`, `timers`, `files`, `workflow_rows` | the rows of one name, and their indexes |
| `granting`, `keys`, `shared_limits`, `misfits` | which task starts where and when |
| `unique`, `timetable`, `crashes` | unique keys, schedules, and the evidence against a task |
| `child_ends`, `views` | what a parent workflow and a reader learn of a task |
"""

__all__ = ()
