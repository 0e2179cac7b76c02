"""Model serving: `@app.model` declares a service whose calls run in batches on replicas that come and go.

Every node that declares a model serves its name with a `Router`, and may hold a `ModelReplica`. Each replica's state
is a label in the registry, so the nodes agree on placement without a coordinator.
"""

__all__ = ()
