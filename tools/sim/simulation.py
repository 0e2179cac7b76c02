"""A whole simulated system: a world, its network, and processes by name."""

from collections.abc import Callable

from tools.sim.network import Network, Path
from tools.sim.process import Process, Program
from tools.sim.world import World

__all__ = ("Simulation",)


class Simulation:
    """Everything of one run.

    Args:
        seed: See `World`.
        path: What the network is like; see `Network`.

    Attributes:
        world: The clock, randomness and notes.
        network: Between the processes.
        processes: By name, in the order in which they were added.
    """

    def __init__(self, seed: int, path: Path | None = None) -> None:
        self.world = World(seed)
        self.network = Network(self.world, path)
        self.processes: dict[str, Process] = {}

    def add(self, name: str, program: Callable[[Process], Program], *, start: bool = True) -> Process:
        """Add a machine.

        Args:
            name: Its name and address.
            program: Makes the program at each start.
            start: Whether to start it at once.

        Raises:
            ValueError: The name is taken.
        """
        if name in self.processes:
            raise ValueError(f"there is a process {name!r}; names are for life, start() brings back one that crashed")
        process = self.processes[name] = Process(self.world, self.network, name, program)
        if start:
            process.start()
        return process

    def run(self, seconds: float, until: Callable[[], object] | None = None) -> float | None:
        """Let time pass; see `World.run`."""
        return self.world.run(seconds, until)

    def running(self) -> list[Process]:
        """Return the processes that are up and not paused."""
        return [process for process in self.processes.values() if process.up and not process.stopped]
