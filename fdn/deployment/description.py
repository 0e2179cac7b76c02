"""The platform-independent description of a deployment, and the groups of nodes that follow from it.

The generators for Kubernetes, systemd and Docker Compose all render these groups.
"""

import re
from dataclasses import dataclass
from typing import Final, Literal

from fdn.errors import BadRequest

__all__ = ("DASHBOARD_PORT", "GRACE_S", "HTTP_PORT", "TOKENS_FILE", "Deployment", "NodeGroup", "exact_size", "name_of")

HTTP_PORT: Final = 7480
DASHBOARD_PORT: Final = 7390
GRACE_S: Final = 40  # drain_timeout_s plus stop_timeout_s, with a margin
TOKENS_FILE: Final = "/etc/fdn/dashboard-tokens"
# a Kubernetes service name, short enough to take a suffix
_NAME: Final = re.compile(r"[a-z]([a-z0-9-]{0,38}[a-z0-9])?")
_IMAGE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/:@-]{0,254}")
_APP: Final = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*")
_LABEL: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")  # a label's value in Kubernetes
_MEMORY_MIN: Final = 64 * 2**20


@dataclass(frozen=True)
class NodeGroup:
    """Nodes with one command and one set of settings.

    Attributes:
        role: A `node` runs the app and holds state. `state` and `worker` nodes divide the two jobs.
        name: The name of the group's objects, and the stem of its nodes' names.
        memory: The limit in bytes; 0 sets none.
        cpu: The limit in cores; 0 sets none.
        variables: The settings that are equal on every platform.
    """

    role: Literal["node", "state", "worker"]
    name: str
    count: int
    image: str
    command: tuple[str, ...]
    memory: int
    cpu: float
    has_dashboard: bool
    variables: dict[str, str]


@dataclass(frozen=True)
class Deployment:
    """The nodes of one cluster.

    Attributes:
        app: As for `fdn node run`; empty for nodes that serve nothing.
        name: The name of the cluster, and of all objects.
        image: Has fdn with its extras `discovery` and `http`, and the app.
        nodes: The number of nodes that hold state.
        workers: The number of stateless nodes. With any, only they run the app.
        state_image: The image of the state nodes; empty takes `image`.
        memory: The limit of each node that runs the app, in bytes; 0 sets none.
        cpu: The limit of each node that runs the app, in cores; 0 sets none.
        state_memory: The limit of each state node, in bytes; 0 sets none.
        metrics: Whether other machines may read `/metrics`.
        dashboard: Whether the nodes that hold state serve the dashboard.
        autoscale: The service whose needed instances set the number of workers.
        workers_max: The autoscaler's ceiling; 0 takes three times `workers`.
        backups: Whether the nodes that hold state write a daily backup to `/var/backups/fdn`.
        clears_join: Whether pods ignore the `join` of an `fdn.toml` in their image.

    Raises:
        BadRequest: A value is invalid.
    """

    app: str
    name: str
    image: str = "none"
    nodes: int = 3
    workers: int = 0
    state_image: str = ""
    memory: int = 0
    cpu: float = 0.0
    state_memory: int = 2**30
    metrics: bool = False
    dashboard: bool = False
    autoscale: str = ""
    workers_max: int = 0
    backups: bool = False
    clears_join: bool = False

    def __post_init__(self) -> None:
        name_of(self.app)
        if not _NAME.fullmatch(self.name):
            hint = "expected at most 40 characters of a-z 0-9 -, the first a letter"
            raise BadRequest(f'name "{self.name}"', hint=hint)
        for image in (self.image, self.state_image or self.image):
            if not _IMAGE.fullmatch(image):
                hint = "expected the name of an image, as registry.example.org/shop:1.2"
                raise BadRequest(f'image "{image}"', hint=hint)
        for size in (self.memory, self.state_memory):
            if 0 < size < _MEMORY_MIN:
                raise BadRequest(f"no node runs in {size} bytes of memory", hint="add a unit, as in 512MiB")
        if self.autoscale and not _LABEL.fullmatch(self.autoscale):
            raise BadRequest(f'autoscale "{self.autoscale}"', hint="expected the name of a service")
        if not self.workers and (self.autoscale or self.state_image):
            raise BadRequest("--autoscale and --state-image need workers", hint="add --workers N")
        if self.workers_max and (not self.autoscale or self.workers_max < self.workers):
            raise BadRequest(f"--workers-max {self.workers_max}", hint="pass --autoscale, and at least --workers")

    @property
    def summary(self) -> str:
        """A one-line description of the deployment, for a file's header."""
        shape = f"{self.nodes} state nodes, and {self.workers} workers" if self.workers else f"{self.nodes} nodes"
        return f"{self.name}: {shape}{self.app and f' of {self.app}'}"

    @property
    def workers_ceiling(self) -> int:
        """The maximum number of workers."""
        return (self.workers_max or 3 * self.workers) if self.autoscale else self.workers

    @property
    def groups(self) -> list[NodeGroup]:
        """The nodes that hold state, and then the workers."""
        bare = ("fdn", "node", "run")
        command = (*bare, self.app) if self.app else bare
        common = {"FDN_ENVIRONMENT": "prod", "FDN_CLUSTER": self.name, "FDN_SUPERVISED": "1"}
        common |= {"FDN_METRICS__PUBLIC": "true"} if self.metrics else {}
        # `own` is for the nodes that hold state. It is a copy, so what `common` gains below reaches only the workers.
        own = common | {"FDN_DATA_DIR": "/var/lib/fdn", "FDN_EXPECT": str(self.nodes)}
        own |= {"FDN_BACKUP__DIR": "/var/backups/fdn"} if self.backups else {}
        if self.dashboard:
            own |= {"FDN_DASHBOARD__LISTEN": f"*:{DASHBOARD_PORT}", "FDN_DASHBOARD__TOKENS_FILE": TOKENS_FILE}
        limits = self.memory, self.cpu
        if not self.workers:
            return [NodeGroup("node", self.name, self.nodes, self.image, command, *limits, self.dashboard, own)]
        image = self.state_image or self.image
        common |= {"FDN_STATELESS": "true"} | ({"FDN_CAPACITY__EXPORT": "true"} if self.autoscale else {})
        common |= {"FDN_METRICS__PUBLIC": "true"} if self.autoscale else {}
        return [
            # State nodes run no app and have no CPU limit (0.0). Workers serve no dashboard (False).
            NodeGroup("state", self.name, self.nodes, image, bare, self.state_memory, 0.0, self.dashboard, own),
            NodeGroup("worker", f"{self.name}-worker", self.workers, self.image, command, *limits, False, common),
        ]


def exact_size(size: int, mebibytes: str) -> str:
    """Return a size with a platform's suffix for MiB, or in bytes if it is no whole number of MiB."""
    return str(size) if size % 2**20 else f"{size >> 20}{mebibytes}"


def name_of(app: str) -> str:
    """Return the default name for the nodes of an app: `shop` for `shop.app:app`.

    Raises:
        BadRequest: The app is not written as MODULE:NAME.
    """
    if not app:
        return "fdn"
    if not _APP.fullmatch(app):
        raise BadRequest(f'"{app}" names no app', hint="write it as for `fdn node run`: MODULE:NAME, as shop.app:app")
    return app.partition(":")[0].partition(".")[0].lower().replace("_", "-").strip("-")
