"""The systemd unit of one node.

In the template, `$name` is a placeholder. A line that begins with `?name` is kept only if that value is true, and one
with `?!name` only if it is false.
"""

import os
import re
from pathlib import Path
from typing import Final

from fdn.deployment.description import GRACE_S, HTTP_PORT, Deployment, exact_size
from fdn.deployment.templates import render_template
from fdn.errors import BadRequest
from fdn.hosting.installation import code_folders

__all__ = ("home_folders", "unit_of")

_HOMES: Final = ("/home", "/root", "/run/user")  # the folders that ProtectHome= hides

_UNIT: Final = """\
# $cluster: one $kind$of. This is /etc/systemd/system/$name.service; its settings are in /etc/fdn/fdn.toml.
[Unit]
Description=fdn $kind of $cluster
Wants=network-online.target
After=network-online.target
# Keep restarting: the address to bind may appear late.
StartLimitIntervalSec=0

[Service]
User=fdn
?directory WorkingDirectory=$directory
?has_state # The place for `backup.dir`.
?has_state ExecStartPre=-+/bin/sh -c "test -d /var/backups/fdn || install -d -o fdn -m 700 /var/backups/fdn"
ExecStart=$command
Environment=$variables
StateDirectory=$state
StateDirectoryMode=0700
# The place for model weights.
CacheDirectory=$state
Environment=XDG_CACHE_HOME=/var/cache/$state
Restart=on-failure
RestartSec=1
# The node sends keep-alives, so systemd restarts a frozen process.
WatchdogSec=120
NotifyAccess=main
# Only the main process gets SIGTERM. It drains, and hands its work and its leadership over.
KillMode=mixed
# drain_timeout_s, stop_timeout_s, and a little
TimeoutStopSec=$grace
LimitNOFILE=65536
# If the kernel kills a worker process for its memory, the node goes on.
OOMPolicy=continue
?memory MemoryMax=$limit
?cpu CPUQuota=$cpu%
NoNewPrivileges=yes
ProtectSystem=full
# The node updates `authorized` here, and keeps a copy in its state directory.
ReadWritePaths=-/etc/fdn/keys
?!binds ProtectHome=yes
?binds # The node sees only its code in the home folders.
?binds ProtectHome=tmpfs$binds

[Install]
WantedBy=multi-user.target
"""


def unit_of(deployment: Deployment, program: str, directory: str = "", role: str = "") -> str:
    """Return the unit of one node.

    Args:
        program: The path of `fdn`.
        directory: The working directory, where the node looks for the app; empty for an installed app.
        role: `state` or `worker`, if the deployment has workers.

    Raises:
        BadRequest: The role is missing, or a unit cannot name one of the paths.
    """
    group = next((each for each in deployment.groups if each.role == (role or "node")), None)
    if group is None:
        raise BadRequest("a unit runs either a state node or a worker", hint="pass --role state, or --role worker")
    program, directory = os.path.abspath(program), directory and os.path.abspath(directory)
    state = "fdn-worker" if group.role == "worker" else "fdn"
    variables = group.variables | {"FDN_DATA_DIR": f"/var/lib/{state}"}
    if group.role == "node":
        del variables["FDN_EXPECT"]  # a unit may run the only node, so fdn.toml decides
    if deployment.metrics:
        variables |= {"FDN_HTTP": f"*:{HTTP_PORT}"}
    return render_template(
        _UNIT,
        cluster=deployment.name,
        name=group.name,
        kind="state node" if group.role == "state" else group.role,
        # the app, if any, follows `fdn node run`
        of="".join(f" of {app}" for app in group.command[3:]),
        directory=_escaped(directory),
        command=" ".join((_quoted(program), *group.command[1:])),
        variables=" ".join(map("=".join, variables.items())),
        state=state,
        grace=GRACE_S,
        has_state=group.role != "worker",
        memory=group.memory,
        limit=exact_size(group.memory, "M"),
        cpu=round(group.cpu * 100),
        binds="".join(f"\nBindReadOnlyPaths={_quoted(str(folder))}" for folder in home_folders(program, directory)),
    )


def home_folders(program: str, directory: str) -> list[Path]:
    """Return the outermost folders with code that `ProtectHome=` would hide from the unit."""
    named = [*map(str, code_folders(program)), *filter(None, [directory])]
    if os.path.exists(program):  # otherwise the unit is for another machine
        named = [folder for folder in named if os.path.exists(folder)]
    folders = {Path(path) for folder in named for path in (os.path.abspath(folder), os.path.realpath(folder))}
    hidden = {folder for folder in folders if any(map(folder.is_relative_to, _HOMES))}
    return sorted(folder for folder in hidden if hidden.isdisjoint(folder.parents))


def _quoted(path: str) -> str:
    """Quote a path as one word of a unit file."""
    return path if re.fullmatch(r"[\w/.+@-]+", path) else f'"{_escaped(path)}"'


def _escaped(path: str) -> str:
    if not path.isprintable() or re.search(r"""["'\\]| $""", path):
        raise BadRequest(
            f"a systemd unit cannot name the path {path!r}",
            hint="use a path without quotes, backslashes, control characters or a final blank",
        )
    return path.replace("%", "%%")
