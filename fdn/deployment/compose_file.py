"""The Docker Compose file: one service for each node that holds state, and one scalable service for the workers.

In the templates, `$name` is a placeholder, and `$$` is a dollar sign. A line that begins with `?name` is kept only if
that value is true, and one with `?!name` only if it is false.
"""

from typing import Final

from fdn.deployment.description import (
    DASHBOARD_PORT,
    GRACE_S,
    HTTP_PORT,
    TOKENS_FILE,
    Deployment,
    NodeGroup,
    exact_size,
)
from fdn.deployment.templates import flow_list, render_template

__all__ = ("compose_file_of",)

_HEAD: Final = """\
?!dashboard # $summary on one machine. They have no keys, and no port is published: only this machine reaches them.
?dashboard # $summary on one machine. They have no keys, and only the dashboard is published, on loopback:
?dashboard #   echo "operator $$USER $$(openssl rand -hex 24)" > dashboard-tokens
?workers # `docker compose up -d --no-deps $name-worker` deploys the workers alone.
"""

_ANCHORS: Final = """\
x-$node: &$node
  image: "$image"
  command: $command
  # After SIGTERM, a node drains and hands its work and its leadership over.
  stop_grace_period: ${grace}s  # drain_timeout_s, stop_timeout_s, and a little
  restart: on-failure
  healthcheck:
    test: ["CMD", "python3", "-c", "import urllib.request as u; u.urlopen('http://127.0.0.1:$http/readyz', timeout=4)"]
    interval: 5s
    timeout: 5s
    start_period: 3m
  shm_size: 256m
  ulimits: {nofile: 65536}
?memory   mem_limit: $limit
?cpu   cpus: $cpu
x-$settings: &$settings
$variables
  XDG_CACHE_HOME: /var/cache/fdn  # model weights
  FDN_BIND: tcp://0.0.0.0:7400
  FDN_INSECURE: "true"
  FDN_JOIN: $join
?metrics   FDN_HTTP: "*:$http"
?!metrics   FDN_HTTP: 127.0.0.1:$http
"""

_NODE: Final = """\
  $node:
    <<: *node
    hostname: $node
    environment: {<<: *settings, FDN_NODE_NAME: $node, FDN_ADVERTISE: $node}
    volumes:
      - $node:/var/lib/fdn
      - cache:/var/cache/fdn
      - backups:/var/backups/fdn
?dashboard       - ./dashboard-tokens:$tokens:ro
?is_published     ports: ["127.0.0.1:$port:$port"]
"""

_WORKERS: Final = """\
  $name:
    <<: *worker
    environment: *worker-settings
    volumes: ["cache:/var/cache/fdn"]
    deploy: {replicas: $count}
"""


def compose_file_of(deployment: Deployment) -> str:
    """Return the Compose file."""
    names = [f"{deployment.name}-{number}" for number in range(1, deployment.nodes + 1)]
    shared = {"dashboard": deployment.dashboard, "tokens": TOKENS_FILE, "port": DASHBOARD_PORT}
    return "".join(
        (
            render_template(_HEAD, **vars(deployment), summary=deployment.summary),
            *(_anchors(group, ",".join(f"{name}:7400" for name in names)) for group in deployment.groups),
            "services:\n",
            *(
                render_template(_NODE, node=name, is_published=deployment.dashboard and name == names[0], **shared)
                for name in names
            ),
            *(render_template(_WORKERS, name=group.name, count=group.count) for group in deployment.groups[1:]),
            "volumes:\n",
            *(f"  {name}:\n" for name in (*names, "cache", "backups")),
        )
    )


def _anchors(group: NodeGroup, join: str) -> str:
    """Return the YAML anchors with the service definition and the environment that a group's nodes share."""
    is_worker, command = group.role == "worker", group.command
    if is_worker:  # replicas share one environment, so each takes its name from the host name that Docker assigns
        own = "FDN_NODE_NAME=worker-$$HOSTNAME FDN_ADVERTISE=$$HOSTNAME"
        command = ("sh", "-c", f"{own} exec {' '.join(command)}")
    return render_template(
        _ANCHORS,
        node="worker" if is_worker else "node",
        settings="worker-settings" if is_worker else "settings",
        image=group.image,
        command=flow_list(command),
        variables="\n".join(f'  {key}: "{value}"' for key, value in group.variables.items()),
        memory=group.memory,
        limit=exact_size(group.memory, "m"),
        cpu=group.cpu,
        metrics="FDN_METRICS__PUBLIC" in group.variables,
        join=join,
        http=HTTP_PORT,
        grace=GRACE_S,
    )
