"""The public API of tasks: `@app.task`, `submit`, and the handles of a task, a group and a task name."""

__all__ = ()
