"""`Foundation.ServiceRegistry` and `Discovery`.

The 1.x functions register pids in this process only. The 2.0 functions use the cluster's `node.registry`.
"""

import logging
import queue
import random
import time
from collections.abc import Callable, Collection, Hashable, Mapping
from typing import Any

from fdn.errors import Overloaded
from fdn.foundation import process_registry, telemetry
from fdn.foundation.pid_services import PidServices
from fdn.foundation.pids import Pid, is_alive, spawn
from fdn.foundation.process_registry import cleanup_test_namespace, list_services, via_tuple
from fdn.foundation.process_registry import wait_for as wait_for_service
from fdn.foundation.results import OK, Err, Ok, Result, failure
from fdn.foundation.session import SERVICES, available, current, served
from fdn.registry.instance import Instance
from fdn.registry.match_expressions import parse_match

__all__ = (
    "cleanup_test_namespace",
    "discover_services",
    "get_service_health",
    "get_service_info",
    "health_check",
    "list_services",
    "lookup",
    "register",
    "register_mesh_service",
    "register_service",
    "route_to_best_instance",
    "unregister",
    "via_tuple",
    "wait_for_service",
)

_log = logging.getLogger(__name__)
_random = random.Random()  # leaves the sequence of a program's seed alone


def register(namespace: Hashable, service: Hashable, pid: Any) -> Result[None]:
    """Give a name to a pid. A taken name gives `Err(("already_registered", holder))`."""
    result = process_registry.register(namespace, service, pid)
    if isinstance(result, Err):
        _log.warning("Failed to register service %s in namespace %s: %r holds it", service, namespace, result.error[1])
    else:
        _log.debug("Registered service %s in namespace %s", service, namespace)
    _emit("register", {"count": 1}, namespace, service, result)
    return result


def lookup(namespace: Hashable, service: Hashable) -> Result[Any]:
    """Return the living pid of a name, or the error `service_not_found`."""
    if service in SERVICES:
        available()  # the first use starts the built-in services
    began = time.monotonic_ns()
    result = process_registry.lookup(namespace, service)
    _emit("lookup", {"duration": time.monotonic_ns() - began}, namespace, service, result)
    return result or _not_found(service, namespace=namespace)


def unregister(namespace: Hashable, service: Hashable) -> Ok[None]:
    """Free a name, if it is taken."""
    _log.debug("Unregistered service %s from namespace %s", service, namespace)
    return process_registry.unregister(namespace, service)


def health_check(
    namespace: Hashable,
    service: Hashable,
    *,
    health_check: Callable[[Any], Any] | None = None,
    timeout: float = 5000,
    debug_health_check: bool = False,
) -> Result[Any]:
    """Return the pid if it lives, and `health_check(pid)` returns an `Ok` or True within `timeout` ms."""
    found = lookup(namespace, service)
    if isinstance(found, Err) or health_check is None:
        return found
    outcomes: queue.SimpleQueue[Result[Any]] = queue.SimpleQueue()

    def check(pid: Any) -> None:
        try:
            result = health_check(pid)
            outcomes.put(
                found if isinstance(result, Ok) or result in (True, "ok") else Err(("health_check_failed", result))
            )
        except Exception as error:
            outcomes.put(Err(("health_check_error", error)))
        except SystemExit as error:
            outcomes.put(Err(("health_check_crashed", error.code)))

    spawn(check, found.value)
    try:
        outcome = outcomes.get(timeout=timeout / 1000)
    except queue.Empty:
        outcome = Err("health_check_timeout")
    if debug_health_check:
        _log.debug("Health check of %s in namespace %s: %r", service, namespace, outcome)
    return outcome if is_alive(found.value) else Err("process_dead")


def get_service_info(namespace: Hashable) -> dict[str, Any]:
    """Describe the living services of a namespace."""
    uptimes = process_registry.uptimes(namespace)
    services = {name: {"pid": pid, "alive": True, "uptime_ms": ms} for name, (pid, ms) in uptimes.items()}
    return {
        "namespace": namespace,
        "services": services,
        "total_services": len(services),
        "healthy_services": len(services),
    }


@served()
def register_mesh_service(
    service: str, target: Any, capabilities: Collection[str] = (), **options: Any
) -> Result[None]:
    """Offer a function, class or pid to the cluster. A pid gets each payload as a message.

    When the pid ends, its instance becomes unhealthy, and another registration may take the name.
    `options` are those of `node.serve`, such as `version` and `labels`.
    """

    def deliver(message: Any) -> None:
        if not target.send(message):
            if target._has_ended():
                raise Overloaded(f"the pid of {service} has ended", hint="register a new pid under that name")
            raise Overloaded(f"the mailbox of the pid of {service} is full", hint="send more slowly")

    session = current()
    if isinstance(target, Pid):
        options["threads"] = 0  # the node's loop keeps the order of the messages
    capabilities = _names(capabilities)
    pid_services = session.state(PidServices)
    pid_services.free(service)
    session.node.serve(service, deliver if isinstance(target, Pid) else target, capabilities=capabilities, **options)
    if isinstance(target, Pid):
        pid_services.add(service, target)
    session.on_end(lambda: session.node.withdraw(service))
    return OK


register_service = register_mesh_service


@served()
def discover_services(
    capability: str | Collection[str] = (),
    *,
    service_type: str = "",
    capabilities: Collection[str] = (),
    health_status: str = "",
    nodes: Collection[str] = (),
) -> Result[list[Instance]]:
    """Return the cluster's instances that meet all given criteria. `health_status` is `healthy` or `unhealthy`."""
    if health_status not in ("", "any", "healthy", "unhealthy"):
        return failure("invalid_input", 3204, f"health_status={health_status!r}; expected healthy or unhealthy", "low")
    wanted = {*_names(capability), *_names(capabilities)}
    return Ok(
        [
            instance
            for name, instances in current().node.registry.services().items()
            for instance in instances
            if service_type in ("", name)
            and wanted <= set(instance.capabilities)
            and health_status in ("", "any", _health(instance))
            and (not nodes or instance.node_name in _names(nodes))
        ]
    )


@served()
def route_to_best_instance(service: str, context: str | Mapping[str, Any] | None = None) -> Result[Instance]:
    """Return the least loaded healthy instance. Equally good instances are drawn at random, by weight.

    `context` is a match expression, or labels and `capabilities`.
    """
    if not isinstance(context, str):
        labels = dict(context or {})
        context = " & ".join([*_names(labels.pop("capabilities", ())), *(f"{key}={it}" for key, it in labels.items())])
    match = parse_match(context or "weight>0")
    ranked = [it for it in current().node.registry.instances(service, match=match.text) if it.is_well]
    if not ranked:
        return _not_found(service, match=context)
    merits = [(match.score(it), it.health, it.load) for it in ranked]
    best = ranked[: merits.count(merits[0])]
    return Ok(_random.choices(best, [it.weight for it in best])[0])


@served()
def get_service_health(service: str) -> Result[dict[str, str]]:
    """Return `healthy` or `unhealthy` for each instance, by its node's name or its client's id."""
    instances = current().node.registry.instances(service)
    return (
        Ok({each.client or each.node_name: _health(each) for each in instances}) if instances else _not_found(service)
    )


def _health(instance: Instance) -> str:
    return "healthy" if instance.is_well else "unhealthy"


def _names(names: str | Collection[str]) -> Collection[str]:
    return [names] if isinstance(names, str) else names


def _not_found(service: Hashable, **context: Any) -> Err:
    message = f"the service {service} is not registered"
    return failure("service_not_found", 5001, message, "medium", "system.discovery", service=service, **context)


def _emit(action: str, measurements: dict[str, int], namespace: Hashable, service: Hashable, result: object) -> None:
    metadata = {"namespace": namespace, "service": service, "result": "ok" if result else "error"}
    telemetry.execute(["foundation", "foundation", "registry", action], measurements, metadata)
