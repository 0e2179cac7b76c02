"""Tasks: function calls that are stored in the partitions until they have run.

| module | job |
|---|---|
| `definition`, `context`, `api` | what users declare, receive and hold |
| `requests`, `messages` | a user's requests to a node, and a node's requests to a partition's leader |
| `records`, `rows`, `files`, `queue` | the stored form and the leader's decisions; pure |
| `leader` | drives the queues of one partition |
| `runner`, `execution` | pull tasks to a node, and run their functions |
| `flow`, `replay`, `steps`, `history` | workflows: the operations, one run, the steps' workers, and the leader's rows |
"""

__all__ = ()
