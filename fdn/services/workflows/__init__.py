"""Workflows: durable execution of tasks, whose steps, sleeps and signals are stored and then replayed.

The task service stores and schedules workflows. This package runs their code. Its terms:

- An *operation* is a call of `fdn.Flow`, such as a step, a sleep, a signal, a child or a race.
- The *history* has one *entry* (`StepRow`) for each operation. An entry's *outcome* is its result or its error.
- The *head* (`WorkflowRow`) holds the stored state of the workflow as a whole.
- A *run* lasts from the leader's grant of the workflow to this node until the node's report.
- A *pass* is one execution of the workflow's function from its start. A cached pass spans several runs.
- A *replay* is a pass with effects. A *rehearsal* is a dry run that checks changed code against the history.
- A *branch* is an asyncio task of the workflow's code. An *undo* is a saga's compensation.
- To *unload* a pass is to cancel its tasks on this node. The workflow continues later by a replay.
- A *mismatch* is code that does not fit its history. It *parks* the workflow: sets it aside without failing it.

Start with `fdn.services.workflows.flow` (the operations) and `fdn.services.workflows.replay` (the driver).
"""

__all__ = ()
