"""Finds or installs the programs that some tests need besides Python, or reports why they are missing.

A missing program fails no test: the tests that need it are skipped, with the reason.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final, NamedTuple

from tools.progress import run_quietly

__all__ = (
    "JEROMQ",
    "KMOCK",
    "NODE_FOLDER",
    "OPENAPI_CLIENT",
    "PROGRAMS",
    "SCHEMATHESIS",
    "SCRIPTS",
    "TORCH",
    "TYPESCRIPT_FOLDER",
    "WAGTAIL",
    "ensure",
    "ensure_library",
    "ensure_program",
    "install_node",
    "library_folder",
    "missing_c",
    "missing_c_library",
    "missing_library",
    "missing_node",
    "missing_program",
    "missing_script",
    "missing_typescript",
    "own_path",
    "program",
)

NODE_FOLDER: Final = Path("tests", "interop", "node")
TYPESCRIPT_FOLDER: Final = Path("tools", "clients", "typescript")
JEROMQ: Final = Path("/usr/share/java/jeromq.jar")
_PROBE: Final = "#include <zmq.h>\nint main(void) { return zmq_errno(); }\n"
_DEBIAN_PACKAGES: Final = {"cc": "gcc", "make": "make", "zmq.h": "libzmq3-dev"}  # gcc brings its sanitizers
_SBIN: Final = "/usr/sbin:/usr/local/sbin"  # not on every user's path
_OWN: Final = Path(".venv", "components")  # what only tests use, and no package manager of the system has
KMOCK: Final = _OWN / "kmock"  # not in .venv itself: it brings a pytest plugin that wants another one
WAGTAIL: Final = _OWN / "wagtail"  # with a Django of its own; its long test installs it
OPENAPI_CLIENT: Final = _OWN / "openapi_python_client"  # with a ruff of its own
SCHEMATHESIS: Final = _OWN / "schemathesis"  # with a pytest plugin; its long test installs it
TORCH: Final = _OWN / "torch"  # 6 GB, and transformers wants an older tokenizers; its tests install it
_LONG_ONLY: Final = "mysqld"  # its long test installs it
_LIBRARIES: Final = {
    "openapi_python_client": "openapi-python-client==0.29.1",
    "kmock": "kmock==0.8",
    "ipykernel": "ipykernel==7.4.0",
    "PySide6": "PySide6-Essentials==6.12.0",
    "streamlit": "streamlit==1.67.0",
    "torch": "torch==2.16.0 transformers==5.27.1",
    "uvicorn": "uvicorn==0.54.0",
    "schemathesis": "schemathesis==4.32.5",
    "wagtail": "wagtail==8.1.1",
}


class Program(NamedTuple):
    """A program that tests run beside fdn.

    Attributes:
        source: The package's origin: Debian or conda-forge.
        package: The package's name.
        is_service: Whether installing the package would start a system service. Such a package is only unpacked.
    """

    source: str
    package: str
    is_service: bool = False


PROGRAMS: Final = {
    "dnsmasq": Program("Debian", "dnsmasq-base"),
    "dig": Program("Debian", "bind9-dnsutils"),
    "etcd": Program("Debian", "etcd-server", is_service=True),
    "vmagent": Program("Debian", "victoria-metrics", is_service=True),
    "prometheus": Program("Debian", "prometheus", is_service=True),
    "ip": Program("Debian", "iproute2"),
    "nft": Program("Debian", "nftables"),
    "vde_switch": Program("Debian", "vde-switch"),
    "wirefilter": Program("Debian", "vde-wirefilter"),
    "systemd-analyze": Program("Debian", "systemd"),
    "curl": Program("Debian", "curl"),
    "openssl": Program("Debian", "openssl"),
    "c++": Program("Debian", "g++"),
    "cmake": Program("Debian", "cmake"),
    "pkg-config": Program("Debian", "pkg-config"),
    "chromium-headless-shell": Program("Debian", "chromium-headless-shell"),
    "nginx": Program("Debian", "nginx", is_service=True),
    "go": Program("conda-forge", "go-nocgo"),
    "consul": Program("conda-forge", "consul"),
    "kube-apiserver": Program("conda-forge", "kubernetes-server"),
    "mysqld": Program("conda-forge", "mysql-server"),
    "postgres": Program("conda-forge", "postgresql"),
    "traefik": Program("conda-forge", "traefik"),
    "docker-compose": Program("conda-forge", "docker-compose"),
}


class Script(NamedTuple):
    """A language that needs no more than a few Debian packages.

    Attributes:
        title: The display name, with the libraries that it needs.
        program: The language's interpreter or compiler.
        probe: A command that succeeds when the program finds all that it needs.
        packages: The Debian packages of the language and of its libraries.
    """

    title: str
    program: str
    probe: tuple[str, ...]
    packages: tuple[str, ...]


SCRIPTS: Final = {
    "java": Script(
        "Java with JeroMQ", "javac", ("test", "-f", str(JEROMQ)), ("default-jdk-headless", "libjeromq-java")
    ),
    "perl": Script(
        "Perl with FFI::Platypus",
        "perl",
        ("perl", "-M5.036", "-MFFI::Platypus", "-e", "1"),
        ("perl", "libffi-platypus-perl", "libzmq5"),
    ),
    "ruby": Script("Ruby", "ruby", ("ruby", "-rfiddle", "-e", "Fiddle.dlopen('libzmq.so.5')"), ("ruby", "libzmq5")),
    "php": Script("PHP", "php", ("php", "-r", "FFI::cdef('', 'libzmq.so.5');"), ("php-cli", "libzmq5")),
    "erlang": Script("Erlang", "erlc", ("true",), ("erlang-base",)),
    "lua": Script("Lua", "luajit", ("luajit", "-e", "require('ffi').load('libzmq.so.5')"), ("luajit", "libzmq5")),
}


def missing_node(root: Path, place: Path = NODE_FOLDER) -> str:
    """Return what the Node.js program lacks, or an empty text."""
    if shutil.which("node") is None:
        return "Node.js is not installed"
    folder = root / place
    package = json.loads((folder / "package.json").read_text(encoding="utf-8"))
    for name, wanted in (package["dependencies"] | package.get("devDependencies", {})).items():
        try:
            held = json.loads((folder / "node_modules" / name / "package.json").read_text(encoding="utf-8"))["version"]
        except OSError:
            return f"{name} {wanted} of {place}/package.json is not installed (npm ci, in that folder)"
        if held != wanted:
            return f"{name} is {held}, {place}/package.json wants {wanted} (npm ci, in that folder)"
    good, output = _run(["node", "-e", "require('zeromq')"], folder)
    return "" if good else f"zeromq of {place} cannot be loaded: {_last_line(output)}"


def missing_typescript(root: Path) -> str:
    """Return what the TypeScript package lacks for its build, or an empty text."""
    return missing_node(root, TYPESCRIPT_FOLDER)


def missing_c(root: Path) -> str:
    """Return what the build of the C program lacks, or an empty text."""
    lacking = _lacking_for_c(root)
    return _missing(lacking)


def missing_c_library(root: Path) -> str:
    """Return what the tests of the installed C library lack, or an empty text."""
    reasons = (missing_c(root), *(missing_program(name, root) for name in ("c++", "cmake", "pkg-config")))
    return "; ".join(filter(None, reasons))


def program(name: str, root: Path) -> str:
    """The path of one of `PROGRAMS`; empty if it is not there."""
    versioned = ":".join(map(str, Path("/usr/lib/postgresql").glob("*/bin")))
    return shutil.which(name) or shutil.which(name, path=f"{_SBIN}:{own_path(root)}:{versioned}".rstrip(":")) or ""


def own_path(root: Path) -> str:
    """Return the folders of the programs that are installed only for tests, in the format of PATH."""
    return ":".join(str(root / _OWN / name / inner) for name in PROGRAMS for inner in ("bin", "usr/bin", "usr/sbin"))


def missing_program(name: str, root: Path) -> str:
    """Return why one of `PROGRAMS` cannot be run, or an empty text."""
    if program(name, root):
        return ""
    source, package, _ = PROGRAMS[name]
    return f"not installed: {name} ({source}: {package})"


def library_folder(name: str, root: Path) -> Path:
    """Return the entry of PYTHONPATH for a library that has its own folder."""
    return root / _OWN / name


def missing_library(name: str, root: Path) -> str:
    """Return why a library such as `kmock` cannot be imported from its own folder, or an empty text."""
    return "" if (library_folder(name, root) / name).is_dir() else f"not installed: {name} (PyPI, in {_OWN / name})"


def ensure_library(name: str, root: Path) -> str:
    """Install a library into its own folder if it is missing. Return why it is still missing, or an empty text."""
    if missing_library(name, root):
        install = [sys.executable, "-m", "pip", "install", "--no-compile", "--target", str(root / _OWN / name)]
        run_quietly(name, [*install, *_LIBRARIES[name].split()], root)
    return missing_library(name, root)


def missing_script(name: str, root: Path) -> str:
    """Return what the program of one of `SCRIPTS` lacks, or an empty text."""
    script = SCRIPTS[name]
    if shutil.which(script.program) is None:
        return f"{script.program} is not installed (Debian: {' '.join(script.packages)})"
    good, _ = _run([*script.probe], root)
    return "" if good else f"{script.title} does not find what it needs (Debian: {' '.join(script.packages)})"


def ensure(root: Path, *, install_system: bool | None = None) -> str:
    """Install the missing components, and return one line with the state of each.

    Args:
        install_system: Whether Debian packages may be installed outside the checkout. None asks at the terminal.
    """
    node = [place for place in (NODE_FOLDER, TYPESCRIPT_FOLDER) if missing_node(root, place)]
    c = _lacking_for_c(root)
    programs = {name: PROGRAMS[name] for name in PROGRAMS if name != _LONG_ONLY and missing_program(name, root)}
    scripts = [name for name in SCRIPTS if missing_script(name, root)]
    packages = sorted(
        {
            *_debian(c),
            *(one.package for one in programs.values() if one.source == "Debian" and not one.is_service),
            *(package for name in scripts for package in SCRIPTS[name].packages),
        }
    )
    if packages and _may_install(packages, install_system):
        _install_debian(root, packages)
    states = dict.fromkeys(("Node.js with zeromq", "C with libzmq"), "found")
    for place in node:
        install_node(root, place)
        states["Node.js with zeromq"] = _outcome(missing_node(root) or missing_typescript(root))
    if c:
        states["C with libzmq"] = _outcome(missing_c(root))
    states |= _ensure_programs(root, programs)
    for name, script in SCRIPTS.items():
        states[script.title] = _outcome(missing_script(name, root)) if name in scripts else "found"
    return "components: " + "; ".join(f"{name} {state}" for name, state in states.items())


def _may_install(packages: list[str], allowed: bool | None) -> bool:
    print(f"Some tests need these Debian packages on the system: {' '.join(packages)}", flush=True)
    if os.geteuid() != 0 or shutil.which("apt-get") is None:
        print("Installing them takes root and apt-get. Their tests are skipped.")
        return False
    if allowed is None and sys.stdin is not None and sys.stdin.isatty():
        print("Install them with apt-get? [y/N] ", end="", flush=True)
        allowed = sys.stdin.readline().strip().lower() in ("y", "yes")
    if not allowed:
        print("Their tests are skipped. Pass --install-system to install them.")
    return bool(allowed)


def ensure_program(name: str, root: Path) -> str:
    """Install one of `PROGRAMS` inside the checkout if it is missing. Return why it is still missing, or nothing."""
    source, package, is_service = PROGRAMS[name]
    if not missing_program(name, root):
        return ""
    if is_service:
        _unpack_debian(root / _OWN / name, package)
    elif source == "conda-forge" and shutil.which("micromamba") is not None:
        make = ["micromamba", "create", "--yes", "--prefix", str(root / _OWN / name), "--channel", "conda-forge"]
        run_quietly(f"{package} of conda-forge", [*make, package], root)
    return missing_program(name, root)


def _ensure_programs(root: Path, lacking: dict[str, Program]) -> dict[str, str]:
    for name in lacking:
        ensure_program(name, root)
    usual = [name for name in PROGRAMS if name != _LONG_ONLY or program(name, root)]
    states = {name: _outcome(missing_program(name, root)) if name in lacking else "found" for name in usual}
    for name in (it for it in _LIBRARIES if it not in (WAGTAIL.name, SCHEMATHESIS.name, TORCH.name)):
        states[name] = _outcome(ensure_library(name, root)) if missing_library(name, root) else "found"
    return states


def _outcome(missing: str) -> str:
    return f"MISSING, its tests are skipped: {missing}" if missing else "installed"


def install_node(root: Path, place: Path) -> None:
    """Install the npm packages of the folder `place`."""
    if shutil.which("npm") is None:
        return
    # The addon is prebuilt inside its package, so no install script has to run.
    options = ["--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline", "--fetch-retries=1"]
    run_quietly(f"npm packages of {place}", ["npm", "ci", *options], root / place)


def _install_debian(root: Path, packages: list[str]) -> None:
    install = ["apt-get", "install", "--yes", "--no-install-recommends", *packages]
    title = f"Debian packages {' '.join(packages)}"
    if run_quietly(title, install, root)[0]:
        return
    # The machine's package list may be missing or stale.
    if run_quietly("list of Debian packages", ["apt-get", "update"], root)[0]:
        run_quietly(title, install, root)


def _unpack_debian(folder: Path, package: str) -> None:
    if shutil.which("apt-get") is None:
        return
    folder.mkdir(parents=True, exist_ok=True)
    run_quietly(f"{package} of Debian", ["apt-get", "download", package], folder)
    for archive in folder.glob("*.deb"):
        run_quietly(f"{archive.name}, unpacked", ["dpkg", "--extract", archive.name, "."], folder)
        archive.unlink()


def _lacking_for_c(root: Path) -> list[str]:
    lacking = [program for program in ("cc", "make") if shutil.which(program) is None]
    if "cc" in lacking:
        return [*lacking, "zmq.h"]
    good, _ = _run(["cc", "-x", "c", "-", "-lzmq", "-o", os.devnull], root, _PROBE)
    return lacking if good else [*lacking, "zmq.h"]


def _missing(lacking: list[str]) -> str:
    return f"not installed: {', '.join(lacking)} (Debian: {' '.join(_debian(lacking))})" if lacking else ""


def _debian(lacking: list[str]) -> list[str]:
    return [_DEBIAN_PACKAGES[name] for name in lacking]


def _run(command: list[str], cwd: Path, given: str = "") -> tuple[bool, str]:
    done = subprocess.run(
        command, cwd=cwd, input=given, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    return done.returncode == 0, done.stdout


def _last_line(output: str) -> str:
    return (output.strip().splitlines() or ["no output"])[-1]
