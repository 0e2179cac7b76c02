"""The signatures of services, tasks, actors and events as JSON Schema, AsyncAPI, TypeScript types and Python stubs."""

__all__ = ()
