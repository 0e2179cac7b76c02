"""Manifests are what Kubernetes, systemd and Docker Compose take, by what their makers or others check them with."""

import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from fdn.deployment import compose, kubernetes, name_of, systemd
from fdn.errors import BadRequest
from fdn.settings import Settings
from fdn.settings.config_file import load
from tools.testing import components

ROOT = Path(__file__).parents[3]
APP = "shop.app:app"
FULL = {"workers": 4, "memory": 2**29, "cpu": 0.5, "metrics": True, "dashboard": True, "backups": True}


def settings(env: dict[str, str]) -> Settings:
    """What a node makes of the variables that it is given; each has to be a setting."""
    found = load(env=env, files=[])
    assert not found.ignored
    return found.settings


@pytest.mark.parametrize("version", ["1.29", "1.33", "1.37"])
def test_kubernetes_knows_every_field(version: str) -> None:
    text = kubernetes(APP, "shop", "registry.example.org:5000/shop:1.0", 3, autoscale="orders", **FULL)
    for manifest in yaml.safe_load_all(text):
        kubernetes_validate.validate(manifest, version, strict=True)


def test_a_pod_finds_its_settings() -> None:
    *_, it = yaml.safe_load_all(kubernetes(APP, "shop", "shop:1", 5))
    (node,) = it["spec"]["template"]["spec"]["containers"]
    assert node["command"] == ["fdn", "node", "run", APP]
    pod = {"$(POD)": "shop-0", "$(POD_IP)": "10.0.0.5"}
    env = {one["name"]: one["value"] for one in node["env"] if "value" in one}
    for name, value in pod.items():
        env = {variable: written.replace(name, value) for variable, written in env.items()}
    found = settings(env)
    assert (found.expect, found.cluster, found.key_file) == (5, "shop", "/etc/fdn/shop-0.key")
    assert found.discovery.sources == ("dns://shop:7400",)
    grace_s = it["spec"]["template"]["spec"]["terminationGracePeriodSeconds"]
    assert grace_s > found.drain_timeout_s + found.stop_timeout_s


def test_a_new_image_of_the_workers_changes_no_state_node():
    def sets(image):
        made = yaml.safe_load_all(kubernetes(APP, "shop", image, 3, state_image="shop:1", autoscale="orders", **FULL))
        return [it["spec"] for it in made if it["kind"] == "StatefulSet"]

    (state, workers), (state_after, workers_after) = sets("shop:1"), sets("shop:2")
    assert (state == state_after, workers == workers_after) == (True, False)
    assert not {"volumeClaimTemplates", "replicas"} & workers.keys()
    keeper, worker = (it["template"]["spec"]["containers"][0] for it in (state, workers))
    assert (keeper["command"][3:], worker["command"][3:]) == ([], [APP])
    assert worker["resources"]["limits"] == {"cpu": "500m", "memory": "512Mi"}
    own, theirs = (
        settings({it["name"]: it["value"].replace("$(POD_IP)", "10.0.0.5") for it in node["env"] if "value" in it})
        for node in (keeper, worker)
    )
    assert (own.expect, own.stateless, own.section("dashboard").listen) == (3, False, "*:7390")
    assert (theirs.stateless, theirs.data_dir, theirs.discovery) == (True, "", own.discovery)
    assert theirs.section("capacity").export


def test_a_container_finds_its_settings() -> None:
    made = yaml.safe_load(compose(APP, "shop", "shop:1", 3))
    assert [*made["services"]] == ["shop-1", "shop-2", "shop-3"]
    found = settings(made["services"]["shop-2"]["environment"])
    assert (found.name, found.advertise, len(found.join), found.expect) == ("shop-2", "shop-2", 3, 3)


@pytest.mark.parametrize("more", [{}, FULL])
def test_docker_compose_takes_it(tmp_path: Path, more: dict[str, Any]) -> None:
    missing = components.missing_program("docker-compose", ROOT)
    if missing:
        pytest.skip(missing)
    (tmp_path / "compose.yaml").write_text(compose("", "fdn", "shop:1", 3, **more))
    for service in yaml.safe_load((tmp_path / "compose.yaml").read_text())["services"].values():
        settings({"FDN_ADVERTISE": "worker"} | service["environment"])
    program = components.program("docker-compose", ROOT)
    done = subprocess.run([program, "config", "--quiet"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("folder", ["clone", "my clone: 100% $HOME"])
def test_systemd_takes_it(tmp_path, monkeypatch, folder):
    if missing := components.missing_program("systemd-analyze", ROOT):
        pytest.skip(missing)
    (tmp_path / folder / ".venv/bin").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / folder)
    monkeypatch.setattr("fdn.deployment.systemd_unit._HOMES", (tmp_path,))
    Path(".venv/bin/fdn").touch(0o755)
    unit = tmp_path / "shop.service"
    unit.write_text(systemd(APP, "shop", ".venv/bin/fdn", "."))
    assert unit.read_text().count("BindReadOnlyPaths=") == 1
    for role in ("state", "worker"):
        (tmp_path / f"{role}.service").write_text(systemd(APP, "shop", ".venv/bin/fdn", ".", role, **FULL))
    command = [components.program("systemd-analyze", ROOT), "verify", *tmp_path.glob("*.service")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_unit_sees_its_code_in_a_home_folder_and_keeps_restarting():
    assert {*systemd(APP, "shop", "/home/alice/.venv/bin/fdn", "/home/alice/shop").splitlines()} >= {
        "ProtectHome=tmpfs",
        "BindReadOnlyPaths=/home/alice/.venv",
        "BindReadOnlyPaths=/home/alice/shop",
        "WorkingDirectory=/home/alice/shop",
        "StartLimitIntervalSec=0",
        "KillMode=mixed",
    }
    assert "ProtectHome=yes" in systemd(APP, "shop", "/opt/shop/bin/fdn", "/homework")


@pytest.mark.parametrize(("name", "image"), [("no", "1.0"), ("null", "true"), ("on", "12:30"), ("off", "2026-01-01")])
def test_names_stay_text_in_yaml(name, image):
    for make in (kubernetes, compose):
        odd, plain = (repr([*yaml.safe_load_all(make("", *each, 1))]) for each in ((name, image), ("shop", "picture")))
        assert odd == plain.replace("shop", name).replace("picture", image)


def test_pods_meet_the_restricted_security_standard():
    *_, it = yaml.safe_load_all(kubernetes(APP, "shop", "shop:1", 3))
    pod = it["spec"]["template"]["spec"]
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert {kind for volume in pod["volumes"] for kind in volume} <= {"name", "secret", "emptyDir"}
    for container in pod["initContainers"] + pod["containers"]:
        assert container["securityContext"] == {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


def test_the_name_is_that_of_the_package() -> None:
    assert [name_of(app) for app in ("", APP, "Web_Shop:app")] == ["fdn", "shop", "web-shop"]


@pytest.mark.parametrize(
    "make",
    [
        lambda: kubernetes("shop", "shop", "shop:1", 3),
        lambda: kubernetes(APP, "Shop", "shop:1", 3),
        lambda: compose(APP, "shop", "shop\nprivileged: true", 3),
        lambda: kubernetes(APP, "shop", "shop:1", 3, autoscale="orders"),
        lambda: kubernetes(APP, "shop", "shop:1", 3, workers=2, autoscale='a"}'),
        lambda: compose(APP, "shop", "shop:1", 3, memory=512),
        lambda: systemd(APP, "shop", "fdn", workers=2),
        lambda: systemd("a:b\nExecStartPre=/bin/sh", "shop", "fdn"),
        lambda: systemd(APP, "shop", "fdn", "/srv\nUser=root"),
    ],
)
def test_an_invalid_deployment_is_refused(make: Callable[[], Any]) -> None:
    with pytest.raises(BadRequest):
        make()
