"""Real nginx on a loopback port, with its defaults but for the places of its files."""

import contextlib
import tempfile
from pathlib import Path
from types import SimpleNamespace

from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from fdn.testing import eventually
from tools.testing import components

NGINX = components.program("nginx", Path(__file__).parents[3])


@contextlib.contextmanager
def nginx(locations, server="", tls=None):
    """Serve each location with its directives. Yields `url`, at a name that only the test browser knows, and `log`.

    `tls` is a folder with the files `crt` and `key`.
    """
    with tempfile.TemporaryDirectory(prefix="fdn-nginx-") as folder:
        port = free_port()
        paths = "".join(f"{kind}_temp_path {kind}; " for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        places = "".join(f"location {path} {{ {directives} }} " for path, directives in locations.items())
        listen = f"listen 127.0.0.1:{port}"
        if tls:
            listen += f" ssl http2; ssl_certificate {tls}/crt; ssl_certificate_key {tls}/key"
        Path(folder, "nginx.conf").write_text(
            "daemon off; master_process off; pid pid; events {} "
            f"http {{ {paths} access_log access.log; server {{ {listen}; {server} {places} }} }}"
        )
        with launch([NGINX, "-p", folder, "-c", "nginx.conf", "-e", "stderr"]):
            eventually("nginx listens", Path(folder, "pid").exists)
            yield SimpleNamespace(
                url=f"{'https' if tls else 'http'}://proxy.test:{port}", log=Path(folder, "access.log")
            )
