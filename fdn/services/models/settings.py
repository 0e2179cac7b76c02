"""The `models` section of the settings."""

import os
from dataclasses import dataclass
from pathlib import Path

from fdn.settings.fields import Seconds, duration, within
from fdn.settings.path_checks import folder_fault

__all__ = ("ModelSettings", "user_cache")


def user_cache() -> Path:
    """Return the folder for the caches of this process's user."""
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))


@dataclass(frozen=True)
class ModelSettings:
    """`models`: the queues, scaling and weights of the models that this node declares."""

    KEY = "models"

    # Folder for weights that come from other nodes. Empty means `$XDG_CACHE_HOME/fdn/models`.
    cache_dir: str = ""
    # Sets of weights that `cache_dir` keeps for each model. The set that was used longest ago is deleted first.
    cached_max: int = within(4, 1, 1000)
    # Requests that may wait or run at one replica. Further requests go to another replica, or raise Overloaded.
    requests_max: int = within(1024, 1, 1_000_000)
    # Items that a model may generate for one request. A longer stream ends with an error.
    items_max: int = within(100_000, 1, 100_000_000)
    # Keys whose replica this node remembers for each model, so that a new replica does not move them.
    keys_max: int = within(10_000, 0, 10_000_000)
    # Seconds for which most replicas must hold several requests at once before another node loads the model.
    scale_after_s: Seconds = duration(2.0, 0.5, 86_400.0)
    # Seconds after which a load that has not ended is listed as a problem.
    load_slow_s: Seconds = duration(600.0, 0.1, 86_400.0)
    # Seconds after which a batch that gives neither a result nor an item is listed as a problem.
    run_slow_s: Seconds = duration(60.0, 0.1, 86_400.0)

    def cache_folder(self) -> Path:
        """Return `cache_dir`, or its default."""
        return Path(os.path.expanduser(self.cache_dir)) if self.cache_dir else user_cache() / "fdn/models"

    def path_faults(self) -> dict[str, str]:
        """Return why a given `cache_dir` is unusable. It blocks."""
        return {"models.cache_dir": self.cache_dir and folder_fault(self.cache_dir)}
