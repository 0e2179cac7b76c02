"""A real Consul agent with ACLs, and a real Kubernetes API server with RBAC. Each listens only on loopback."""

import contextlib
import json
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from tools.testing import components

ROOT = Path(__file__).parents[3]
ADMIN = "admin-token"
_START_S = 180
_DIRECT = urllib.request.ProxyHandler({})


class Api:
    """The HTTP interface of a server, used with every right."""

    def __init__(self, url, headers, ca=None):
        self.url, self.ca, self._headers = url, ca, headers

    def send(self, method, path, body=None, kind="application/json"):
        """Return the answer's JSON. A refusal or a warning fails the test."""
        data = body.encode() if isinstance(body, str) else body and json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, self._headers | {"Content-Type": kind}, method=method)
        tls = ssl.create_default_context(cafile=self.ca) if self.ca else None
        opener = urllib.request.build_opener(_DIRECT, *([urllib.request.HTTPSHandler(context=tls)] if tls else ()))
        try:
            with opener.open(request, timeout=60) as answer:
                assert not answer.headers["Warning"], answer.headers["Warning"]
                text = answer.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                raise AssertionError(f"{method} {path}: {error.code} {error.read().decode()}") from None
        return json.loads(text) if text[:1] in ("{", "[") else text


@contextlib.contextmanager
def real_consul(folder):
    """Yield an agent whose ACLs deny by default."""
    http, server, serf = (free_port() for _ in range(3))
    acl = f'acl {{ enabled = true, default_policy = "deny", tokens {{ master = "{ADMIN}", agent = "{ADMIN}" }} }}'
    ports = (
        f"-http-port={http} -server-port={server} -serf-lan-port={serf} -dns-port=-1 -grpc-port=-1 -serf-wan-port=-1"
    )
    words = ["agent", "-dev", "-bind=127.0.0.1", "-client=127.0.0.1", *ports.split()]
    with _running(folder, _program("consul"), *words, "-hcl=disable_update_check = true", f"-hcl={acl}") as wait:
        api = Api(f"http://127.0.0.1:{http}", {"X-Consul-Token": ADMIN})
        wait(lambda: api.send("GET", "/v1/health/service/consul") and api.send("GET", "/v1/acl/policies"))
        yield api


@contextlib.contextmanager
def real_kubernetes(folder):
    """Yield an API server, with the controllers that make pods and EndpointSlices. No kubelet runs the pods."""
    apiserver, etcd, openssl = map(_program, ("kube-apiserver", "etcd", "openssl"))
    clients, peers, port = (free_port() for _ in range(3))
    store, peer, url = f"http://127.0.0.1:{clients}", f"http://127.0.0.1:{peers}", f"https://127.0.0.1:{port}"
    subprocess.run([openssl, "genrsa", "-out", folder / "sa.key", "2048"], check=True, capture_output=True)
    (folder / "tokens.csv").write_text(f"{ADMIN},admin,1,system:masters\n")
    api = Api(url, {"Authorization": f"Bearer {ADMIN}"}, folder / "certs/apiserver.crt")
    config = {
        "current-context": "test",
        "clusters": [{"name": "test", "cluster": {"server": url, "certificate-authority": str(api.ca)}}],
        "users": [{"name": "test", "user": {"token": ADMIN}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    }
    (folder / "kubeconfig").write_text(json.dumps(config))
    etcd_flags = (
        f"--data-dir=etcd --listen-client-urls={store} --advertise-client-urls={store} --listen-peer-urls={peer} "
        f"--initial-advertise-peer-urls={peer} --initial-cluster=default={peer}"
    )
    api_flags = (
        f"--etcd-servers={store} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port} "
        "--endpoint-reconciler-type=none --cert-dir=certs --service-cluster-ip-range=10.96.0.0/24 "
        "--authorization-mode=RBAC --token-auth-file=tokens.csv --service-account-issuer=https://127.0.0.1 "
        "--service-account-key-file=sa.key --service-account-signing-key-file=sa.key"
    )
    controller_flags = (
        "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0 "
        "--controllers=statefulset,endpointslice,serviceaccount"
    )
    with _running(folder, etcd, *etcd_flags.split()), _running(folder, apiserver, *api_flags.split()) as wait:
        wait(lambda: api.send("GET", "/readyz") and api.send("GET", "/api/v1/namespaces/default"))
        with _running(folder, str(Path(apiserver).with_name("kube-controller-manager")), *controller_flags.split()):
            yield api


def _program(name):
    if missing := components.missing_program(name, ROOT):
        pytest.skip(missing)
    return components.program(name, ROOT)


@contextlib.contextmanager
def _running(folder, *command):
    """Run a server. Yields a function that waits until a request succeeds."""
    log = folder / f"{Path(command[0]).name}.log"

    def wait(is_ready):
        gives_up_at = time.monotonic() + _START_S
        while process.poll() is None and time.monotonic() < gives_up_at:
            with contextlib.suppress(OSError, AssertionError):
                if is_ready():
                    return
            time.sleep(0.25)
        pytest.fail(f"{command[0]} has not started: {log.read_text()[-2000:]}")

    with launch(command, cwd=folder, log=log, env={}) as process:
        yield wait
