"""The signatures of services, tasks, actors and subscriptions as JSON Schema, TypeScript types and Python stubs."""

__all__ = ()
