"""Tasks: function calls that are stored in the partitions until they have run.

| module | job |
|---|---|
| `face/` | what users declare and call |
| `decisions/` | the leader's decisions; pure |
| `worker/` | pulls tasks to a node, and runs them |
| `part`, `leader` | answer the requests on a node, and drive the queues of one partition |
| `requests`, `messages` | a user's requests to a node, and a node's requests to a partition's leader |
| `records`, `arguments`, `values` | the stored form of tasks, arguments and results |
| `context`, `infos`, `schedules` | the values that all three folders share |
"""

__all__ = ()
