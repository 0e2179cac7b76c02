"""Every command there is, found by asking click: its help, its data, its mistakes, and how it ends.

A command that is new needs a line in `PLANS`, or the first test fails.
"""

import dataclasses
import functools
import io
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import click
import pytest

import fdn
from fdn.cli.root import root, run
from fdn.testing import NodeProcess, ProcessCluster, first_line


@dataclasses.dataclass(frozen=True)
class Plan:
    """How one command is tried.

    Attributes:
        arguments: What a good call says behind the command's name. SEED is the address of a node, STOPPED the
            data directory of one that does not run and held no log.
        talks: Whether it needs a running cluster.
        statuses: How a good call may end.
        missing: What names something that is not there, for commands that can be asked for such a thing.
        interrupted: How it ends after Ctrl-C, for commands that run until then; None for those that end by themselves.
        first: For those, what makes the first line come.
        given: On standard input.
        before: Commands that have to be run before it.
        folder: Where it is run, once those have made it.
    """

    arguments: Sequence[str] = ()
    talks: bool = True
    statuses: Sequence[int] = (0,)
    missing: Sequence[str] = ()
    interrupted: int | None = None
    first: Sequence[str] = ()
    given: str = ""
    before: Sequence[Sequence[str]] = ()
    folder: str = ""


ALONE = ("--alone", "--bind", "tcp://127.0.0.1:0", "--cluster", "other")
SHOP = ("context", "add", "shop", "SEED")
KV = (("kv", "put", "color", "red"),)
LEVEL = "fdn.log.level=info"
LINKED = (("federation", "link", "west", "--export", "who"),)
STORED = (("stream", "create", "audit", "--copies", "1"), ("pub", "audit.login", "alice"))
CONSUMED = (*STORED, ("sub", "audit.>", "--durable", "mail", "--count", "1"))
DELAYED = (("task", "submit", "later", "--id", "t1", "--after", "1h"),)
DOUBLER = (("task", "submit", "doubler", "--id", "w1"),)
HOURLY = ("task", "schedule", "square", "3", "--id", "hourly", "--every", "1h")
BACKUP = str(Path(__file__).parents[2] / "unit/fdn/services/backup/testdata/format-1.fdn")
KEYS = (("keys", "init"), ("keys", "issue", "n1"))
TOPOLOGIES = Path(__file__).parents[2] / "unit/fdn/discovery/testdata/libcluster/epmd.exs"
PRINTS = ("--", "sh", "-c", "echo 7")
DIES = ("--ttl", "1m", "--", "sh", "-c", "kill -9 $PPID")  # and leaves what it held to those who wait
PLANS = {
    "up": Plan(("1", "--base-port", "0"), talks=False, interrupted=0),
    "run": Plan(("tests.integration.apps:app", *ALONE), talks=False, interrupted=0),
    "deploy k8s": Plan(("shop.app:app", "--image", "shop:1"), talks=False),
    "deploy compose": Plan(("shop.app:app", "--image", "shop:1"), talks=False),
    "deploy systemd": Plan(("shop.app:app",), talks=False),
    "deploy grafana": Plan(talks=False),
    "deploy prometheus": Plan(talks=False),
    "new app": Plan(("shop",), talks=False),
    "new service": Plan(("billing",), talks=False, before=(("new", "app", "shop"),), folder="shop"),
    "node run": Plan(ALONE, talks=False, interrupted=0),
    "agent": Plan(ALONE, talks=False, interrupted=0),
    "members": Plan(missing=("nobody",)),
    "members --watch": Plan(interrupted=130),
    "info": Plan(missing=("nobody",)),
    "join": Plan(("SEED",)),
    "discover": Plan(("127.0.0.1:7400",), talks=False, missing=("dns",)),
    "migrate libcluster": Plan(("TOPOLOGIES",), talks=False),
    "leave": Plan(("n2", "--dry-run"), missing=("nobody", "--yes")),
    "retire": Plan(("n2", "--cancel"), missing=("nobody",)),
    "heal plan": Plan(),
    "heal history": Plan(),
    "heal enable": Plan(),
    "heal disable": Plan(),
    "restart": Plan(("n2", "--dry-run"), missing=("nobody",)),
    "upgrade plan": Plan(missing=("--node", "nobody")),
    "upgrade run": Plan(("--to", fdn.__version__), missing=("--node", "nobody")),
    "upgrade status": Plan(),
    "upgrade confirm": Plan(("--yes",)),
    "service ls": Plan(),
    "service ls --watch": Plan(interrupted=130),
    "service info": Plan(("math",), missing=("nobody",)),
    "service ping": Plan(("math",), missing=("nobody",)),
    "service stats": Plan(missing=("nobody",)),
    "alerts ls": Plan(),
    "alerts ack": Plan(("*",), missing=("nobody",)),
    "alerts silence": Plan(("n2", "--for", "1m"), missing=("nobody", "--end")),
    "alerts test": Plan(),
    "alerts history": Plan(),
    "problems": Plan(),
    "problems --watch": Plan(interrupted=130),
    "capacity": Plan(statuses=(0, 9), missing=("nobody",)),  # a busy member may answer too late
    "tune status": Plan(),
    "tune history": Plan(),
    "tune on": Plan(statuses=(2,)),
    "tune off": Plan(),
    "tune reset": Plan(),
    "forecast": Plan(missing=("nobody",)),
    "anomalies": Plan(),
    "advise": Plan(("--for", "0.1s")),
    "model ls": Plan(missing=("nobody",)),
    "metrics ls": Plan(missing=("nobody",)),
    "metrics query": Plan(("fdn_swim_members",), missing=("nobody",)),
    "metrics export": Plan(missing=("nobody",)),
    "service deps": Plan(missing=("nobody",)),
    "service health": Plan(missing=("nobody",)),
    "service policy": Plan(),
    "service drain": Plan(("math@n2", "--undo"), missing=("nobody@n2",)),
    "service register": Plan(
        ("db", "--endpoint", "127.0.0.1:5432"), missing=("db2", "--endpoint", "h:1", "--node", "nobody")
    ),
    "service deregister": Plan(
        ("db",), before=(("service", "register", "db", "--endpoint", "127.0.0.1:1"),), missing=("nobody",)
    ),
    "service call": Plan(("math.add", "[2, 3]"), missing=("nobody.knows",)),
    "request": Plan(("math.add", "[2, 3]", "-H", "tenant:blue"), missing=("nobody.knows",)),
    "pub": Plan(("orders.eu", "--items", "-"), given='{"id": 7}\n{"id": 8}\n'),
    "sub": Plan(("orders.>",), interrupted=130, first=("pub", "orders.eu", "7")),
    "reply": Plan(("echo.here", "--echo"), interrupted=130, first=("request", "echo.here", "7")),
    "kv get": Plan(("color",), before=(("kv", "put", "color", "red"),), missing=("colour",)),
    "kv put": Plan(("color", "red")),
    "kv del": Plan(("color",), before=(("kv", "put", "color", "red"),), missing=("colour",)),
    "kv ls": Plan(),
    "kv watch": Plan(interrupted=130, first=("kv", "put", "color", "blue")),
    "kv txn": Plan(('{"then": [{"op": "get", "key": "color"}]}',)),
    "raft status": Plan(missing=("nobody",)),
    "raft peers": Plan(before=KV),
    "raft transfer": Plan(("n1",), before=KV, missing=("nobody",)),
    "raft snapshot": Plan(("n1",), before=KV, missing=("nobody",)),
    "raft verify": Plan(before=KV),
    "raft add-voter": Plan(("n2",), before=KV, missing=("nobody",)),
    "raft remove": Plan(("n2", "--yes"), before=(*KV, ("raft", "add-voter", "n2")), missing=("nobody", "--yes")),
    "raft recover": Plan(("STOPPED", "--dry-run"), talks=False, statuses=(9,)),
    "lock run": Plan(("nightly", *PRINTS)),
    "lock ls": Plan(),
    "lock break": Plan(("held", "--yes"), before=(("lock", "run", "held", *DIES),), missing=("nobody", "--yes")),
    "semaphore run": Plan(("downloads", "-n", "3", *PRINTS)),
    "semaphore ls": Plan(),
    "semaphore resize": Plan(("downloads", "5")),
    "election run": Plan(("boss", "--value", "here", *PRINTS)),
    "election ls": Plan(),
    "election depose": Plan(("old", "--yes"), before=(("election", "run", "old", *DIES),), missing=("nobody", "--yes")),
    "barrier wait": Plan(("deployed", "-n", "1")),
    "barrier ls": Plan(),
    "soak": Plan(("--duration", "1s", "--skip", "event,task,workflow")),
    "bridge": Plan(("--req", "bind=0"), interrupted=0),
    "quorum put": Plan(("carts", "7", "pears", "--replicas", "n1,n2")),
    "quorum get": Plan(
        ("carts", "7", "--replicas", "n1,n2"),
        before=(("quorum", "put", "carts", "7", "pears", "--replicas", "n1,n2"),),
        missing=("carts", "nobody", "--replicas", "n1,n2"),
    ),
    "queue put": Plan(("jobs", "one")),
    "queue run": Plan(("jobs", *PRINTS), before=(("queue", "put", "jobs", "two"),)),
    "queue retry": Plan(("jobs",)),
    "queue ls": Plan(),
    "backup create": Plan(("made.fdn",)),
    "backup verify": Plan((BACKUP,), talks=False, missing=("nobody",)),
    "backup status": Plan(),
    "restore": Plan((BACKUP, "--replace", "--dry-run"), missing=("nobody",)),
    "partition ls": Plan(),
    "partition recover": Plan(("--yes",)),
    "task ls": Plan(missing=("nobody",)),
    "task stats": Plan(missing=("nobody",)),
    "task submit": Plan(("later", "--after", "1h")),
    "task show": Plan(("t1",), before=DELAYED, missing=("nobody",)),
    "task result": Plan(("t2",), before=(("task", "submit", "square", "3", "--id", "t2"),), missing=("nobody",)),
    "task retry": Plan(("--all",), missing=("nobody",)),
    "task cancel": Plan(("--all", "--dry-run"), missing=("nobody",)),
    "task resume": Plan(("--all",), missing=("nobody",)),
    "task signal": Plan(("t1", "go"), before=DELAYED, missing=("nobody", "go")),
    "task update": Plan(("w1", "double", "4"), before=DOUBLER, missing=("nobody", "double")),
    "task query": Plan(("w1", "factor"), before=DOUBLER, missing=("nobody", "factor")),
    "task export": Plan(("w1", "w1.history"), before=DOUBLER, missing=("nobody", "w1.history")),
    "task pause": Plan(("paused",), before=(("task", "submit", "paused", "--after", "1h"),)),
    "task submit-many": Plan(("square", "squares", "-"), given="[2]\n[3]\n"),
    "task group": Plan(("square", "few"), before=(("task", "submit-many", "square", "few", "NUMBERS"),)),
    "task schedule": Plan(HOURLY[2:]),
    "task schedules": Plan(),
    "task unschedule": Plan(("square", "hourly"), before=(HOURLY,)),
    "schema": Plan(),
    "task forget": Plan(
        ("old", "--yes"),
        before=(("task", "submit", "old"), ("task", "cancel", "--name", "old", "--yes")),
        missing=("nobody", "--yes"),
    ),
    "stream create": Plan(("made",)),
    "stream update": Plan(("audit", "--keep", "7d"), before=STORED, missing=("nobody", "--keep", "1d")),
    "stream match": Plan(("audit.* 1 time within 1m",), before=STORED, missing=("nobody 2 times within 1m",)),
    "stream ls": Plan(),
    "stream info": Plan(("audit",), before=STORED, missing=("nobody",)),
    "stream rm": Plan(("gone", "--yes"), before=(("stream", "create", "gone"),), missing=("nobody", "--yes")),
    "stream recover": Plan(("old", "--yes"), before=(("stream", "create", "old"),), missing=("nobody", "--yes")),
    "stream purge": Plan(("old", "--yes"), before=(("stream", "create", "old"),), missing=("nobody", "--yes")),
    "stream get": Plan(("audit", "1"), before=STORED, missing=("nobody", "1")),
    "stream replay": Plan(("audit", "--count", "1"), before=STORED, missing=("nobody",)),
    "stream consumer update": Plan(
        ("audit", "mail", "--pattern", "audit.>"), before=CONSUMED, missing=("nobody", "mail", "--pattern", "audit.>")
    ),
    "stream consumer rm": Plan(("audit", "mail", "--yes"), before=CONSUMED, missing=("nobody", "mail", "--yes")),
    **dict.fromkeys(("stream consumer ls", "stream dead ls"), Plan(missing=("nobody",))),
    **dict.fromkeys(("stream dead retry", "stream dead drop"), Plan(("--all",), missing=("nobody",))),
    "stream dead show": Plan(("1",), statuses=(4,), missing=("nobody",)),
    "events story": Plan(("alice",), before=STORED, missing=("nobody",)),
    "clients": Plan(missing=("nobody",)),
    "channel ls": Plan(missing=("--node", "nobody")),
    "channel ls --watch": Plan(interrupted=130),
    "channel stat": Plan(("data",), missing=("data", "--node", "nobody")),
    "channel stat --watch": Plan(("coordination",), interrupted=130),
    "rtt": Plan(("--count", "3"), missing=("nobody",)),
    "reachability": Plan(),
    "why": Plan(("n2",), missing=("nobody",)),
    "topology show": Plan(missing=("--node", "nobody")),
    "topology set": Plan(("hyparview",), statuses=(0, 8)),  # the second time it runs already
    "topology plan": Plan(),
    "topology history": Plan(missing=("--node", "nobody")),
    "topology graph": Plan(),
    "federation ls": Plan(),
    "federation link": Plan(("west", "--export", "math")),
    "federation export": Plan(("west", "math"), before=LINKED, missing=("nobody", "math")),
    "federation import": Plan(("west", "math"), before=LINKED, missing=("nobody", "math")),
    "federation unlink": Plan(("west",), before=LINKED, missing=("nobody",)),
    "keys init": Plan(talks=False),
    "keys issue": Plan(("n1",), talks=False, before=(("keys", "init"),)),
    "keys rotate": Plan(("n1",), talks=False, before=KEYS, missing=("nobody",)),
    "keys rotate-storage": Plan((), talks=False, before=KEYS),
    "keys authorize": Plan(("n2", "0f" * 32), talks=False, before=(("keys", "init"),)),
    "keys revoke": Plan(("n1", "--yes"), talks=False, before=KEYS, missing=("nobody", "--yes")),
    "keys ls": Plan(talks=False, before=KEYS),
    "keys push": Plan(before=KEYS, statuses=(4,)),  # this cluster has none
    "keys pull": Plan(before=KEYS, statuses=(4,)),
    "acl ls": Plan(talks=False, before=KEYS, missing=("nobody",)),
    "acl set": Plan(("deny", "n1", "call", "math.>"), talks=False, before=KEYS),
    "acl check": Plan(("n1", "call", "math.add"), talks=False, before=KEYS, missing=("nobody", "call", "math.add")),
    "audit tail": Plan(("/dev/null",), talks=False),
    "audit verify": Plan(("/dev/null",), talks=False),
    "config show": Plan(talks=False),
    "config explain": Plan(("bind",), talks=False, missing=("nothing",)),
    "config get": Plan(("fdn.log",), missing=("nobody",)),
    **dict.fromkeys(("config status", "config history", "config diff"), Plan()),
    "config drift": Plan(statuses=(0, 9)),
    "config watch": Plan(("fdn.log.level",), interrupted=130),
    "config set": Plan((LEVEL,), missing=("no.path=1",)),
    "config unset": Plan(("fdn.log.level",), missing=("no.path",)),
    "config edit": Plan(("nobody",), statuses=(4,)),
    "config rollback": Plan(before=(("config", "set", LEVEL),), missing=("999",)),
    "config promote": Plan(statuses=(4,)),
    "config override": Plan((LEVEL,), missing=("no.path=1",)),
    "config keep": Plan(("fdn.log",), before=(("config", "override", LEVEL),), missing=("no.path",)),
    "config drop": Plan(("fdn.log",), before=(("config", "override", LEVEL),), missing=("no.path",)),
    "config learn": Plan(("--stop",), missing=("no.path",)),
    "config suggest": Plan(("no.path",), statuses=(4,)),
    "config validate": Plan(talks=False),
    "bench switch": Plan(("--nodes", "2", "--rounds", "1"), talks=False, statuses=(0, 10)),  # two are no client-server
    "doctor": Plan(talks=False, statuses=(0, 9)),  # this machine need not be fit
    "debug stacks": Plan(missing=("nobody",)),
    "debug profile": Plan(("--for", "50ms"), missing=("nobody",)),
    "debug trace": Plan(("no.method",), statuses=(4,), missing=("no.method",)),
    **dict.fromkeys(("trace ls", "trace slow", "trace errors", "trace export", "errors"), Plan()),
    "code running": Plan(missing=("nobody",)),
    **dict.fromkeys(("code find", "code callers", "code source"), Plan(("math.add",), missing=("nobody",))),
    "code index": Plan(),
    # Other tests may have left work for which that file has no function.
    "code breaks": Plan((str(Path(__file__).parents[1] / "apps.py"),), statuses=(0, 9), missing=("nobody",)),
    "actor ls": Plan(),
    "actor tree": Plan(missing=("nothing",)),
    **dict.fromkeys(
        ("actor show", "actor move", "actor stop"), Plan(("nothing/1",), statuses=(4,), missing=("nothing/1",))
    ),
    "trace show": Plan(("1" * 32,), statuses=(4,), missing=("1" * 32,)),
    "journal": Plan(),
    "top": Plan(("--once",)),
    "dashboard": Plan(("--listen", "127.0.0.1:0"), interrupted=0),
    "logs": Plan(missing=("nobody",)),
    "debug loop": Plan(missing=("nobody",)),
    "debug frames": Plan(("0191960502",), talks=False, statuses=(9,)),
    "context add": Plan(("shop", "127.0.0.1:7400"), talks=False),
    "context ls": Plan(talks=False),
    "context use": Plan(("shop",), talks=False, before=(SHOP,), missing=("nowhere",)),
    "context show": Plan(("shop",), talks=False, before=(SHOP,), missing=("nowhere",)),
    "context rm": Plan(("shop", "--yes"), talks=False, before=(SHOP,), missing=("nowhere", "--yes")),
    "completion": Plan(("bash",), talks=False),
    "cheat": Plan(talks=False, missing=("cooking",)),
    "version": Plan(talks=False),
}


def tree(command: click.Command, context: click.Context) -> Iterator[tuple[str, click.Command]]:
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            path = f"{context.command_path} {name}".removeprefix("fdn ")
            yield path, inner
            yield from tree(inner, click.Context(inner, info_name=name, parent=context))


COMMANDS = dict(tree(root, click.Context(root, info_name="fdn")))
LEAVES = [path for path, command in COMMANDS.items() if not isinstance(command, click.Group)]
# tests/unit/fdn/bench has all of them measure, and tests/unit/fdn/cli tells what they print of it.
MEASURING = {path for path in LEAVES if path.startswith("bench ") and path != "bench switch"}
GROUPS = [path for path in COMMANDS if path not in LEAVES]
WATCHED = [
    f"{path} --watch" for path in LEAVES if any("--watch" in it.opts and it.is_flag for it in COMMANDS[path].params)
]
# Those without a plan fail in the first test, which says so better.
ENDING = [path for path in LEAVES if path in PLANS and PLANS[path].interrupted is None]
RUNNING = [path for path, plan in PLANS.items() if plan.interrupted is not None]
TALKING = [path for path in LEAVES if path in PLANS and PLANS[path].talks]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ProcessCluster, list[NodeProcess]]]:
    with ProcessCluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running, running.start(2, app="tests.integration.cli.app_with_task:app")


@pytest.fixture
def here(nodes: tuple[ProcessCluster, list[NodeProcess]], tmp_path: Path) -> ProcessCluster:
    """The cluster, with a home for commands that is this test's own."""
    running, (first, _) = nodes
    running.folder = tmp_path
    running.environment |= {
        "FDN_JOIN": first.endpoint,
        "FDN_CLUSTER": "test",
        "XDG_CONFIG_HOME": str(tmp_path / "config"),
        "XDG_STATE_HOME": str(tmp_path / "state"),
    }
    return running


@pytest.fixture
def nowhere(here: ProcessCluster) -> Iterator[ProcessCluster]:
    """Where no cluster runs. Port 1 belongs to a service that nobody has."""
    seed = here.environment["FDN_JOIN"]
    here.environment["FDN_JOIN"] = "127.0.0.1:1"
    yield here
    here.environment["FDN_JOIN"] = seed


class Done(NamedTuple):
    """As of `ProcessCluster.command`."""

    returncode: int
    stdout: str
    stderr: str


Typed = Callable[..., Done]


@pytest.fixture
def typed(here: ProcessCluster, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Typed:
    """Runs a command to its end, in this process: for hundreds of them, to start Python would be most of the work.

    One command of each group also runs as a process, in the test of JSON.
    """

    def run_here(*arguments: str, given: str = "") -> Done:
        for name in [name for name in os.environ if name.startswith("FDN_")]:
            monkeypatch.delenv(name)
        for name, value in here.environment.items():
            monkeypatch.setenv(name, value)
        monkeypatch.chdir(here.folder)
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(given.encode())))
        capfd.readouterr()
        status = run(arguments)
        return Done(status, *capfd.readouterr())

    return run_here


def words(here: ProcessCluster, *parts: str) -> list[str]:
    stopped = here.folder / "stopped"
    if "STOPPED" in parts:
        stopped.mkdir()
        (stopped / "identity.json").write_text('{"node": "n9-0", "name": "n9", "generation": 1}')
    if "NUMBERS" in parts:
        (here.folder / "NUMBERS").write_text("[2]\n[3]\n")
    meant = {"SEED": here.nodes[0].endpoint, "STOPPED": str(stopped), "TOPOLOGIES": str(TOPOLOGIES)}
    meant["NUMBERS"] = str(here.folder / "NUMBERS")
    return [meant.get(part, part) for part in parts]


def prepared(path: str, here: ProcessCluster, typed: Typed) -> Plan:
    plan = PLANS[path]
    for before in plan.before:
        if before[-1] == DIES[-1]:
            assert here.command(*words(here, *before)).returncode == -signal.SIGKILL
        else:
            assert typed(*words(here, *before)).returncode == 0
    here.folder /= plan.folder
    return plan


def test_every_command_has_a_plan() -> None:
    assert set(PLANS) == {*LEAVES, *WATCHED} - MEASURING


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("path", COMMANDS)
def test_help(path: str, typed: Typed) -> None:
    done = typed(*path.split(), "--help")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith(f"Usage: fdn {path} ")
    assert "\n  Examples:\n" in done.stdout


@pytest.mark.parametrize("path", GROUPS)
def test_a_group_alone_shows_its_help_and_is_a_mistake(path: str, typed: Typed) -> None:
    done = typed(*path.split())
    assert (done.returncode, done.stdout) == (2, "")
    assert f"Usage: fdn {path} " in done.stderr
    wrong = typed(*path.split(), "nonsense")
    assert (wrong.returncode, wrong.stdout) == (2, "")
    assert "nonsense" in wrong.stderr


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("path", LEAVES)
def test_a_wrong_argument(path: str, typed: Typed) -> None:
    done = typed(*path.split(), "--no-such-option")
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("error: ")
    assert f"hint: Usage: fdn {path} " in done.stderr
    done = typed(*path.split(), "--no-such-option", "--json")
    assert (done.returncode, done.stdout) == (2, "")
    assert json.loads(done.stderr)["error"]["code"] == "usage"


AS_PROCESS = set({path.split()[0]: path for path in ENDING}.values())  # one command of each group


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("path", [pytest.param(it, marks=[pytest.mark.long] * it.startswith("bench")) for it in ENDING])
def test_json_is_one_document_or_one_a_line(path: str, here: ProcessCluster, typed: Typed) -> None:
    plan = prepared(path, here, typed)
    command = functools.partial(here.command, timeout_s=200.0) if path in AS_PROCESS else typed
    done = command(*path.split(), *words(here, *plan.arguments), "--json", given=plan.given)
    assert done.returncode in plan.statuses, done.stderr
    assert "Traceback" not in done.stderr
    json.loads(done.stderr if done.returncode and not done.stdout else done.stdout)  # an error is a document, too


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("path", RUNNING)
def test_ctrl_c_ends_what_runs_until_then(path: str, here: ProcessCluster, tmp_path: Path) -> None:
    plan = PLANS[path]
    errors = tmp_path / "errors"
    process = here.spawn(*path.split(), *plan.arguments, "--json", errors=errors)
    line = _first_line(process, here, plan)
    json.loads(line)
    process.send_signal(signal.SIGINT)
    assert process.wait(60) == plan.interrupted, errors.read_text()
    assert "Traceback" not in errors.read_text()


def _first_line(process: "subprocess.Popen[str]", here: ProcessCluster, plan: Plan) -> str:
    for _ in range(20 if plan.first else 0):
        # It may not be ready yet when the first is sent.
        if here.command(*plan.first).returncode:
            continue
        if line := first_line(process, 0.5):
            return line
    return first_line(process)


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("path", TALKING)
def test_a_missing_cluster_is_reported_with_a_hint(path: str, nowhere: ProcessCluster, typed: Typed) -> None:
    if PLANS[path].before is KEYS:  # these need no cluster
        prepared(path, nowhere, typed)
    arguments = [*path.split(), *words(nowhere, *PLANS[path].arguments), "--timeout", "5s"]
    done = typed(*arguments, given=PLANS[path].given)
    assert (done.returncode, done.stdout) == (3, "")
    assert done.stderr.startswith("error: no node answers at tcp://127.0.0.1:1")
    assert "hint: start a cluster (fdn up), or name a node that runs: --join HOST:PORT" in done.stderr
    done = typed(*arguments, "--json", given=PLANS[path].given)
    assert (done.returncode, done.stdout) == (3, "")
    assert json.loads(done.stderr)["error"]["exit"] == 3


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("path", [path for path in ENDING if not PLANS[path].talks and not path.startswith("bench")])
def test_some_need_no_cluster(path: str, nowhere: ProcessCluster, typed: Typed) -> None:
    plan = prepared(path, nowhere, typed)
    if path in ("keys revoke", "acl set"):  # a revocation fails if the settings name a cluster that is absent
        nowhere.environment["FDN_JOIN"] = "[]"
    done = typed(*path.split(), *words(nowhere, *plan.arguments), given=plan.given)
    assert done.returncode in plan.statuses, done.stderr
    assert done.stdout


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("path", [path for path, plan in PLANS.items() if plan.missing])
def test_a_missing_object_exits_with_status_4_and_a_hint(path: str, here: ProcessCluster, typed: Typed) -> None:
    done = typed(*path.split(), *prepared(path, here, typed).missing)
    assert (done.returncode, done.stdout) == (4, "")
    assert done.stderr.startswith("error: ")
    assert "hint: " in done.stderr
