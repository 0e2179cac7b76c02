"""Files that run the nodes of an app elsewhere: in Kubernetes, under systemd, with Docker Compose.

Each is small, complete as it is, and says why where that is not plain. They are printed, to be kept with the app.
"""

import os
import re
import string
from pathlib import Path
from typing import Final

from fdn.errors import BadRequest
from fdn.installation import code_folders

__all__ = ("compose", "home_folders", "kubernetes", "name_of", "systemd")

_NAME: Final = re.compile(r"[a-z]([a-z0-9-]{0,38}[a-z0-9])?")  # of a service in Kubernetes, with room for a suffix
_IMAGE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/:@-]{0,254}")
_APP: Final = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*")
_HOMES: Final = ("/home", "/root", "/run/user")  # the folders that ProtectHome= hides

_KUBERNETES: Final = """\
# $name: $nodes nodes$of. They need keys before the first start, so that nobody else gets in:
#   fdn keys init; for n in $numbers; do fdn keys issue $name-$$n; done
#   kubectl create secret generic $name-keys --from-file=keys/
apiVersion: v1
kind: Service
metadata:
  name: "$name"
  labels: {app: "$name"}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # nodes meet first, and are ready then
  selector: {app: "$name"}
  ports:
    - {name: fdn, port: 7400}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "$name"
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: "$name"}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "$name"
  labels: {app: "$name"}
spec:
  serviceName: "$name"
  replicas: $nodes
  podManagementPolicy: Parallel  # they wait for one another
  selector:
    matchLabels: {app: "$name"}
  template:
    metadata:
      labels: {app: "$name"}
    spec:
      enableServiceLinks: false  # its variables could be taken for settings
      terminationGracePeriodSeconds: 40  # drain_timeout_s, stop_timeout_s, and a little
      securityContext:  # with those of the containers, it meets the Pod Security Standard "restricted"
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: keys  # each node gets its own, which others may not read; pushed changes persist in /var/lib/fdn
          image: "$image"
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: ["sh", "-c", "install -m 600 /keys/$$POD.key /keys/authorized /etc/fdn/"]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          volumeMounts:
            - {name: secret, mountPath: /keys, readOnly: true}
            - {name: keys, mountPath: /etc/fdn}
      containers:
        - name: node
          image: "$image"
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: [$args]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: FDN_ENVIRONMENT, value: prod}
            - {name: FDN_CLUSTER, value: "$name"}
            - {name: FDN_BIND, value: "tcp://[::]:7400"}  # IPv4 and IPv6
            - {name: FDN_ADVERTISE, value: $$(POD_IP)}
            - {name: FDN_KEY_FILE, value: /etc/fdn/$$(POD).key}
            - {name: FDN_DATA_DIR, value: /var/lib/fdn}
            - {name: FDN_DISCOVERY__SOURCES, value: "dns://$name:7400"}
            - {name: FDN_EXPECT, value: "$nodes"}
            - {name: FDN_HTTP, value: "*:7480"}
            - {name: FDN_OPEN_CATALOG, value: "true"}
            # - {name: FDN_METRICS__PUBLIC, value: "true"}  # lets Prometheus, and any other pod, read /metrics
          ports:
            - {name: fdn, containerPort: 7400}
            - {name: http, containerPort: 7480}
          startupProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 1
            failureThreshold: 180  # join_timeout_s, and a little
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
          volumeMounts:
            - {name: keys, mountPath: /etc/fdn}
            - {name: data, mountPath: /var/lib/fdn}
      volumes:
        - name: secret
          secret: {secretName: $name-keys}
        - name: keys
          emptyDir: {medium: Memory}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
"""

_SYSTEMD: Final = """\
# $name: one node$of. This is /etc/systemd/system/$name.service; its settings are in /etc/fdn/fdn.toml.
[Unit]
Description=fdn node of $name
Wants=network-online.target
After=network-online.target
# Keep restarting: the address to bind may appear late.
StartLimitIntervalSec=0

[Service]
User=fdn
${directory}ExecStart=$command
Environment=FDN_ENVIRONMENT=prod FDN_CLUSTER=$name FDN_DATA_DIR=/var/lib/fdn
StateDirectory=fdn
StateDirectoryMode=0700
Restart=on-failure
RestartSec=1
# Only the main process gets SIGTERM, so that it can drain its workers.
KillMode=mixed
# drain_timeout_s, stop_timeout_s, and a little
TimeoutStopSec=40
LimitNOFILE=65536
NoNewPrivileges=yes
ProtectSystem=full
# The node updates `authorized` here, and keeps a copy in its state directory.
ReadWritePaths=-/etc/fdn/keys
$home

[Install]
WantedBy=multi-user.target
"""

_COMPOSE: Final = """\
# $name: $nodes nodes$of on one machine. They have no keys, and no port is published: only this machine reaches them.
x-node: &node
  image: "$image"
  command: [$args]
  stop_grace_period: 40s  # drain_timeout_s, stop_timeout_s, and a little
  restart: on-failure
x-settings: &settings
  FDN_ENVIRONMENT: prod
  FDN_CLUSTER: "$name"
  FDN_BIND: tcp://0.0.0.0:7400
  FDN_INSECURE: "true"
  FDN_DATA_DIR: /var/lib/fdn
  FDN_JOIN: $join
  FDN_EXPECT: "$nodes"
services:
$services
volumes:
$volumes
"""
_COMPOSE_NODE: Final = """\
  $node:
    <<: *node
    hostname: $node
    environment: {<<: *settings, FDN_NODE_NAME: $node, FDN_ADVERTISE: $node}
    volumes: ["$node:/var/lib/fdn"]"""


def name_of(app: str) -> str:
    """What to call the nodes of `shop.app:app`: shop.

    Raises:
        BadRequest: The app is not written as MODULE:NAME.
    """
    if not app:
        return "fdn"
    if not _APP.fullmatch(app):
        raise BadRequest(f'"{app}" names no app', hint="write it as for `fdn node run`: MODULE:NAME, as shop.app:app")
    return app.partition(":")[0].partition(".")[0].lower().replace("_", "-").strip("-")


def kubernetes(app: str, name: str, image: str, nodes: int) -> str:
    """Manifests of a cluster: a StatefulSet, the service by whose name its pods find each other, and a budget.

    Args:
        app: As for `fdn node run`; empty for nodes that serve nothing.
        name: Of the cluster, and of all objects.
        image: Has fdn with its extras `discovery` and `http`, and the app.
        nodes: How many.

    Raises:
        BadRequest: One of them cannot be.
    """
    return _filled(_KUBERNETES, app, name, image, nodes, numbers=" ".join(map(str, range(nodes))))


def compose(app: str, name: str, image: str, nodes: int) -> str:
    """A Compose file of a cluster on one machine; arguments as for `kubernetes`.

    Raises:
        BadRequest: One of them cannot be.
    """
    names = [f"{name}-{number}" for number in range(1, nodes + 1)]
    return _filled(
        _COMPOSE,
        app,
        name,
        image,
        nodes,
        join=",".join(f"{node}:7400" for node in names),
        services="\n".join(string.Template(_COMPOSE_NODE).substitute(node=node) for node in names),
        volumes="\n".join(f"  {node}:" for node in names),
    )


def systemd(app: str, name: str, program: str, directory: str = "") -> str:
    """A unit of one node.

    Args:
        app: As for `fdn node run`.
        name: Of the cluster, and of the unit.
        program: The path of `fdn`.
        directory: The working directory, where the node looks for the app; empty for an installed app.

    Raises:
        BadRequest: One of them cannot be.
    """
    program, directory = os.path.abspath(program), directory and os.path.abspath(directory)
    command = " ".join((_quoted(program), "node", "run", *filter(None, [app])))
    binds = "".join(f"\nBindReadOnlyPaths={_quoted(str(folder))}" for folder in home_folders(program, directory))
    home = (
        f"# The node sees only its code in the home folders.\nProtectHome=tmpfs{binds}" if binds else "ProtectHome=yes"
    )
    directory = directory and f"WorkingDirectory={_escaped(directory)}\n"
    return _filled(_SYSTEMD, app, name, "none", 1, command=command, directory=directory, home=home)


def home_folders(program: str, directory: str) -> list[Path]:
    """The outermost folders with code that `ProtectHome=` would hide from the unit."""
    named = [*map(str, code_folders(program)), *filter(None, [directory])]
    if os.path.exists(program):  # otherwise the unit is for another machine
        named = [folder for folder in named if os.path.exists(folder)]
    folders = {Path(path) for folder in named for path in (os.path.abspath(folder), os.path.realpath(folder))}
    hidden = {folder for folder in folders if any(map(folder.is_relative_to, _HOMES))}
    return sorted(folder for folder in hidden if hidden.isdisjoint(folder.parents))


def _filled(template: str, app: str, name: str, image: str, nodes: int, **more: str) -> str:
    name_of(app)
    if not _NAME.fullmatch(name):
        raise BadRequest(f'name "{name}"', hint="expected at most 40 characters of a-z 0-9 -, the first a letter")
    if not _IMAGE.fullmatch(image):
        raise BadRequest(f'image "{image}"', hint="expected the name of an image, as registry.example.org/shop:1.2")
    args = ", ".join(f'"{word}"' for word in ("fdn", "node", "run", *filter(None, [app])))
    of = f" of {app}" if app else ""
    return string.Template(template).substitute(name=name, image=image, nodes=nodes, args=args, of=of, **more)


def _quoted(path: str) -> str:
    """A path as one word of a unit file."""
    return path if re.fullmatch(r"[\w/.+@-]+", path) else f'"{_escaped(path)}"'


def _escaped(path: str) -> str:
    if not path.isprintable() or re.search(r"""["'\\]| $""", path):
        raise BadRequest(
            f"a systemd unit cannot name the path {path!r}",
            hint="use a path without quotes, backslashes, control characters or a final blank",
        )
    return path.replace("%", "%%")
