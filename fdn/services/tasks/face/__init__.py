"""The public face of tasks: `@app.task`, `submit`, and the handles of a task, a group and a name."""

__all__ = ()
