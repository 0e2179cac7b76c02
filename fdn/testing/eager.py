"""`eager_tasks`: runs submitted tasks immediately and without a node, for unit tests."""

import contextlib

from fdn.services.tasks.face.api import eager_ports
from fdn.services.tasks.face.eager import EagerPort, EagerTask

__all__ = ("eager_tasks",)


class eager_tasks(contextlib.ContextDecorator):  # noqa: N801
    """Within the block, each task that any thread submits runs at once. Entering returns the list of these tasks.

    Args:
        propagate: Raise a task's error from its submission. Otherwise the error is logged, and the handle raises it.
    """

    def __init__(self, *, propagate: bool = False) -> None:
        self._propagate = propagate

    def start(self) -> list[EagerTask]:
        """Begin the block. Without `stop`, it lasts until the process ends, which suits the settings of tests."""
        self._port = EagerPort(self._propagate)
        eager_ports.append(self._port)
        return self._port.tasks

    def stop(self) -> None:
        """End the block."""
        eager_ports.remove(self._port)

    def __enter__(self) -> list[EagerTask]:
        return self.start()

    def __exit__(self, *exception: object) -> None:
        self.stop()
