"""Kubernetes manifests: for each group of nodes a headless service, a disruption budget and a StatefulSet.

Workers form a StatefulSet too, because each pod's name selects its key.

In the templates, `$name` is a placeholder, and `$$` is a dollar sign. A line that begins with `?name` is kept only if
that value is true, and one with `?!name` only if it is false.
"""

from typing import Final

from fdn.deployment.description import DASHBOARD_PORT, GRACE_S, HTTP_PORT, Deployment, NodeGroup, exact_size
from fdn.deployment.templates import flow_list, render_template

__all__ = ("NEEDED_INSTANCES", "manifests_of")

NEEDED_INSTANCES: Final = "fdn_capacity_instances_needed"
# The bytes that a pod requests if its group has no memory limit. With a limit, it requests the limit.
_MEMORY_REQUEST: Final = 256 * 2**20

_HEAD: Final = """\
# $summary. They need keys before the first start, so that nobody else gets in:
#   fdn keys init; for n in $numbers; do fdn keys issue $name-$$n; done
?!workers #   kubectl create secret generic $name-keys --from-file=keys/
?workers #   for n in $$(seq 0 $last_worker); do fdn keys issue $name-worker-$$n; done
?workers #   mkdir worker-keys; mv keys/$name-worker-*.key worker-keys/; cp keys/authorized worker-keys/
?workers #   kubectl create secret generic $name-keys --from-file=keys/
?workers #   kubectl create secret generic $name-worker-keys --from-file=worker-keys/
?dashboard #   echo "operator $$USER $$(openssl rand -hex 24)" > dashboard-tokens
?dashboard #   kubectl create secret generic $name-dashboard --from-file=dashboard-tokens
"""

_GROUP: Final = """\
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
?!is_worker   maxUnavailable: 1
?is_worker   maxUnavailable: 25%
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
?!is_scaled   replicas: $count
?!is_worker   minReadySeconds: 15  # a restarted node catches up before the next one stops
  podManagementPolicy: Parallel  # they wait for one another
  selector:
    matchLabels: {app: "$name"}
  template:
    metadata:
      labels: {app: "$name"}
?metrics       annotations: {prometheus.io/scrape: "true", prometheus.io/port: "$http"}
    spec:
      enableServiceLinks: false  # its variables could be taken for settings
      # After SIGTERM, a node drains and hands its work and its leadership over.
      terminationGracePeriodSeconds: $grace  # drain_timeout_s, stop_timeout_s, and a little
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: "$name"}
      securityContext:  # with those of the containers, it meets the Pod Security Standard "restricted"
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: keys  # each node gets its own, which others may not read
          image: "$image"
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
?!dashboard           command: ["sh", "-c", "install -m 600 /keys/$$POD.key /keys/authorized /etc/fdn/"]
?dashboard           command: ["sh", "-c", "install -m 600 /keys/$$POD.key /keys/authorized /tokens/* /etc/fdn/"]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources: $resources
          volumeMounts:
            - {name: secret, mountPath: /keys, readOnly: true}
?dashboard             - {name: tokens, mountPath: /tokens, readOnly: true}
            - {name: keys, mountPath: /etc/fdn}
      containers:
        - name: node
          image: "$image"
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: $command
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
$variables
            - {name: FDN_BIND, value: "tcp://[::]:7400"}  # IPv4 and IPv6
            - {name: FDN_ADVERTISE, value: $$(POD_IP)}
            - {name: FDN_KEY_FILE, value: /etc/fdn/$$(POD).key}
            - {name: FDN_DISCOVERY__SOURCES, value: "dns://$cluster:7400"}
?clears_join             - {name: FDN_JOIN, value: "[]"}  # overrides the loopback address in fdn.toml
            - {name: FDN_HTTP, value: "*:$http"}
            - {name: XDG_CACHE_HOME, value: /var/cache/fdn}  # model weights
?!metrics             # - {name: FDN_METRICS__PUBLIC, value: "true"}  # lets every pod read /metrics
          ports:
            - {name: fdn, containerPort: 7400}
            - {name: http, containerPort: $http}
?dashboard             - {name: dashboard, containerPort: $dashboard_port}
?memory           # At the limit, Kubernetes kills the whole container. `memory=` ends one worker before that.
          resources: $resources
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
            - {name: shm, mountPath: /dev/shm}
            - {name: cache, mountPath: /var/cache/fdn}
?!is_worker             - {name: data, mountPath: /var/lib/fdn}
?backups             - {name: backups, mountPath: /var/backups/fdn}
      volumes:
        - name: secret
          secret: {secretName: $name-keys}
?dashboard         - name: tokens
?dashboard           secret: {secretName: $name-dashboard}
        - name: keys
          emptyDir: {medium: Memory}
        - name: shm
          emptyDir: {medium: Memory}
        - name: cache
          emptyDir: {}
?!is_worker   volumeClaimTemplates:
?!is_worker     - metadata:
?!is_worker         name: data
?!is_worker       spec:
?!is_worker         accessModes: [ReadWriteOnce]
?!is_worker         resources:
?!is_worker           requests: {storage: 1Gi}
?backups     - metadata:
?backups         name: backups
?backups       spec:
?backups         accessModes: [ReadWriteOnce]
?backups         resources:
?backups           requests: {storage: 10Gi}
?lacks_backups   # `fdn deploy k8s --backups` adds a volume for daily backups.
"""

_DASHBOARD: Final = """\
apiVersion: v1
kind: Service
metadata:
  name: $name-dashboard
spec:
  selector: {app: "$name"}
  sessionAffinity: ClientIP
  ports:
    - {name: dashboard, port: $port, targetPort: dashboard}
"""

_AUTOSCALER: Final = """\
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: $name
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: $name}
  minReplicas: $least
  maxReplicas: $most  # each worker needs a key
  metrics:
    # Every worker reports the same number, so the metrics adapter must serve `max by (service)` of it.
    - type: External
      external:
        metric:
          name: $metric
          selector:
            matchLabels: {service: "$service"}
        target: {type: AverageValue, averageValue: "1"}
"""


def manifests_of(deployment: Deployment) -> str:
    """Return all manifests as one YAML stream."""
    numbers = " ".join(map(str, range(deployment.nodes)))
    head = render_template(
        _HEAD,
        **vars(deployment),
        summary=deployment.summary,
        numbers=numbers,
        last_worker=deployment.workers_ceiling - 1,
    )
    documents = [_group(deployment, group) for group in deployment.groups]
    if deployment.dashboard:
        documents.append(render_template(_DASHBOARD, name=deployment.name, port=DASHBOARD_PORT))
    if deployment.autoscale:
        counts = {"least": deployment.workers, "most": deployment.workers_ceiling}
        # The last group is the workers.
        name = deployment.groups[-1].name
        documents.append(
            render_template(_AUTOSCALER, name=name, metric=NEEDED_INSTANCES, service=deployment.autoscale, **counts)
        )
    return head + "---\n".join(documents)


def _group(deployment: Deployment, group: NodeGroup) -> str:
    return render_template(
        _GROUP,
        name=group.name,
        cluster=deployment.name,
        clears_join=deployment.clears_join,
        count=group.count,
        image=group.image,
        command=flow_list(group.command),
        # 12 spaces are the indentation of the container's `env` entries in `_GROUP`.
        variables="\n".join(f'{"":12}- {{name: {key}, value: "{value}"}}' for key, value in group.variables.items()),
        resources=_resources(group),
        is_worker=group.role == "worker",
        # A flag, not a size: it keeps the template's comment on the memory limit.
        memory=group.memory and group.role != "state",
        backups=deployment.backups and group.role != "worker",
        lacks_backups=not deployment.backups and group.role != "worker",
        is_scaled=group.role == "worker" and deployment.autoscale,
        metrics="FDN_METRICS__PUBLIC" in group.variables,
        dashboard=group.has_dashboard,
        dashboard_port=DASHBOARD_PORT,
        http=HTTP_PORT,
        grace=GRACE_S,
    )


def _resources(group: NodeGroup) -> str:
    millicores = round(group.cpu * 1000)
    memory = f"memory: {exact_size(group.memory or _MEMORY_REQUEST, 'Mi')}"
    # each limit appears only if it is set
    limits = [f"cpu: {millicores}m"] * bool(millicores) + [memory] * bool(group.memory)
    # A pod requests 100 millicores, or its limit if that is lower.
    requests = f"requests: {{cpu: {min(100, millicores or 100)}m, {memory}}}"
    return f"{{{requests}, limits: {{{', '.join(limits)}}}}}" if limits else f"{{{requests}}}"
