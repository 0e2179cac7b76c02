"""The `workers` section of the settings."""

from dataclasses import dataclass

from fdn.settings.fields import Seconds, duration, one_of
from fdn.settings.section import Section
from fdn.settings.validation import check_section

__all__ = ("WorkerSettings",)


@dataclass(frozen=True, eq=False, repr=False)
class WorkerSettings(Section):
    """`workers`: the worker processes behind `processes=`."""

    KEY = "workers"

    # Where a worker's modules are imported. "shared" imports them once, and forks the workers. "each" imports them in
    # each worker. "auto" shares an import unless it leaves a connection, file, thread, random generator or id.
    imports: str = one_of("auto", "shared", "each")

    # Time that a recycled or stopped worker gets for its threads and exit handlers, before it is killed.
    exit_timeout_s: Seconds = duration(5.0, 0.1, 3600.0)

    # Longest pause between two attempts to start a worker, while none can start.
    retry_max_s: Seconds = duration(5.0, 0.1, 3600.0)

    # Time after which a worker that is still starting is a problem. Its start goes on.
    slow_start_s: Seconds = duration(30.0, 0.1, 3600.0)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)
