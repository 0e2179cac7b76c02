"""Generators of deployment files for Kubernetes, systemd and Docker Compose. Each file is complete as printed.

The folder `static` holds a Grafana dashboard and Prometheus rules.
"""

from typing import Any

from fdn.deployment.compose_file import compose_file_of
from fdn.deployment.description import Deployment, name_of
from fdn.deployment.manifests import manifests_of
from fdn.deployment.systemd_unit import home_folders, unit_of

__all__ = ("compose", "home_folders", "kubernetes", "name_of", "systemd")


def kubernetes(app: str, name: str, image: str, nodes: int, **more: Any) -> str:
    """Return the manifests of a cluster. The arguments are the fields of `Deployment`."""
    return manifests_of(Deployment(app, name, image, nodes, **more))


def compose(app: str, name: str, image: str, nodes: int, **more: Any) -> str:
    """Return the Compose file of a cluster on one machine. The arguments are the fields of `Deployment`."""
    return compose_file_of(Deployment(app, name, image, nodes, **more))


def systemd(app: str, name: str, program: str, directory: str = "", role: str = "", **more: Any) -> str:
    """Return the unit of one node. The arguments are those of `unit_of`, and the fields of `Deployment`."""
    return unit_of(Deployment(app, name, **more), program, directory, role)
