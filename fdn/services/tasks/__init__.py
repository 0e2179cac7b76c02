"""Tasks: function calls that are stored in the partitions until they have run.

| module | job |
|---|---|
| `decorator`, `definition`, `context`, `api` | what users declare, receive and hold |
| `requests`, `messages` | a user's requests to a node, and a node's requests to a partition's leader |
| `records`, `rows`, `files`, `queue`, `workflow_rows` | the stored form and the leader's decisions; pure |
| `leader` | drives the queues of one partition |
| `runner`, `execution` | pull tasks to a node, and run their functions |
"""

__all__ = ()
