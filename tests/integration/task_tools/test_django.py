"""The backend for Django's tasks, with the real library on both sides."""

import subprocess
import sys

import pytest

from fdn.testing import ProcessCluster

pytestmark = pytest.mark.slow

PACKAGE = "tests.integration.task_tools"


def test_a_django_project_enqueues_tasks_that_a_node_runs(pytestconfig):
    variables = {"DJANGO_SETTINGS_MODULE": f"{PACKAGE}.django_settings"}
    with ProcessCluster(environment=variables) as cluster:
        (node,) = cluster(1, app="fdn.django:worker")
        program = f"from {PACKAGE}.django_project import check; check({node.pid})"
        environment = cluster.environment | {"PROJECT_NODE": node.endpoint}
        subprocess.run(
            [sys.executable, "-c", program], cwd=pytestconfig.rootpath, env=environment, timeout=120, check=True
        )
