"""Background tasks: a durable task queue whose function calls are stored in the partitions until they have run.

Each task name (a declared function) has its own queue, and hashes to one partition. That partition's leader makes all
decisions for the name, so ids, priorities and limits are exact. A workflow is a task with a stored history of steps.

The path of a task: `submit` sends it to any node, which forwards it to the leader. Nodes that have the function send
the leader a *pull*, which is a long poll for work. The leader replies with *grants*: each assigns one task to that
node, the task's *holder*, under a fencing token. The holder executes one *run* (an attempt), and reports its outcome.

| module | job |
|---|---|
| `face/` | the public API: declaring, submitting and inspecting tasks |
| `decisions/` | the leader's state machine, without I/O |
| `worker/` | pulls tasks to a node, and runs them |
| `part`, `task_leader` | handle users' requests on any node, and drive the queues of one partition |
| `task_polls`, `group_commit` | the leader's long polls, and the commit that precedes each reply |
| `requests`, `messages` | a user's requests to a node, and a node's requests to a partition's leader |
| `records`, `arguments`, `value_encoding` | the stored form of tasks, arguments and results |
| `context`, `infos`, `schedules` | the types and functions that all three folders share |
"""

__all__ = ()
