"""`soak upgrade`: a rolling upgrade from a released commit, the way back, and the upgrade again, under traffic.

`fdn upgrade run` drives every restart, and each node keeps its command. Three nodes make calls, write keys, a CRDT and
registers, work off a job queue, publish to a stream with a consumer group, submit tasks and workflows, and call busy
actors that set alarms. A client calls with `retry`.
The nodes, a client of each version, and all carriers also exchange typed values; see `tools.soaks.upgrade_values`.
Two clients serve one name, and move when their nodes restart. Between the restarts, the status must be `mixed`.
Across each direction, workflows wait for a signal, and an actor's call is repeated under its id. So is work with typed
values, also across the confirmation. The configuration gets
a release after each direction. The last upgrade is confirmed, and followed by one more restart.
Then all processes are killed and started, and each acknowledged write must be there.
A second cluster, with keys, then rotates each of them under traffic.

With `--unconfirmed`, a still earlier release founds the cluster, and nobody confirms its upgrade to the former version.
With `--diskless`, the commands of two or all three voters have no `data_dir`, so the former version keeps their data
in memory. That cluster has no stream, and does not go back: the former version would not open the default folders.
"""

import collections
import contextlib
import json
import shutil
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import fdn
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from fdn.runtime.membership.identity import IDENTITY_FILE
from fdn.sync import Client
from fdn.testing import NodeProcess, ProcessCluster, eventually
from tools.benches.against import unpacked
from tools.runs import NONE, SOME, RunParser, Targets, report, say
from tools.soaks.key_rotation import KeyRotation
from tools.soaks.upgrade_app import BOOKS, NODES, Book, book_of, effects, order
from tools.soaks.upgrade_values import STORED, Tally, delayed, once, staged, typed

__all__ = ("run", "verdict")

_ROOT: Final = Path(__file__).parents[2]
_WRITES: Final = ("keys", "sets", "registers")  # no handler runs for these kinds of traffic
_KINDS: Final = (*_WRITES, "calls", "jobs", "tasks", "workflows", "actors")  # a cluster with a stream also has `events`
_VALUE_SENDERS: Final = ("values", "former_client", "current_client")
_VALUE_EXITS: Final = ("reply", "event", "result", "workflow", "actor's result")  # at which a client gets values
_VALUE_CARRIERS: Final = (*_VALUE_EXITS, "call", "task", "step", "actor")
_DISKLESS: Final = {"none": (), "some": NODES[1:], "all": NODES}
_ORDERS: Final = 4  # that begin to wait before each direction; half of them wait until the end
_WAIT_S: Final = 90.0
_PLANTED: Final = "task_failures:order"
# The restart command signals this process, which owns the nodes, and waits until the node runs again.
_RESTART: Final = "echo {node} > asked && mv asked restart && while [ -e restart ]; do sleep 0.1; done"


verdict: Final = Targets(
    {
        **{f"{kind}.acknowledged": SOME for kind in _KINDS},
        "client_calls": SOME,
        "wrong_values": NONE,
        "untried_values": NONE,
        "restarts": SOME,
        "lost": NONE,
        "stored_twice": NONE,
        "doubled": NONE,
        "failed_calls": NONE,
    }
)


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 for a loss, a double, a wrong value, or a failed call."""
    parser = RunParser("soak upgrade", __doc__)
    parser.option("--against", "97aa6bf83", "the commit of the former version")
    parser.option("--seconds", 2.0, "that health is watched after each restart")
    parser.option("--diskless", "none", "the voters without a data_dir", choices=_DISKLESS)
    parser.add_argument("--unconfirmed", nargs="?", const="44a80b53", metavar="COMMIT", help="the founding release")
    parser.add_argument("--ignore", action="append", default=[], metavar="ID", help="passed to `fdn upgrade run`")
    parser.new_folder()
    options = parser.parse_args(arguments)
    if options.unconfirmed and options.diskless != "none":
        parser.error("--unconfirmed needs a disk on each voter")
    with (
        unpacked(_ROOT, options.against) as old,
        unpacked(_ROOT, options.unconfirmed) if options.unconfirmed else contextlib.nullcontext() as founder,
        ProcessCluster(options.folder) as cluster,
    ):
        diskless = _DISKLESS[options.diskless]
        _add_nodes(cluster, diskless)
        result = _Rollout(cluster, old, options.seconds, options.ignore, has_disks=not diskless).run(founder)
    with ProcessCluster(options.folder and Path(options.folder) / "rotation") as cluster:
        rotation = KeyRotation(cluster).run()
    result["rotation_rounds"] = rotation["rounds"]
    result["failed_calls"] += len(rotation["failures"])
    result["failures"] += rotation["failures"][:5]
    return report(options.json, result, verdict(result))


def _add_nodes(cluster: ProcessCluster, diskless: Sequence[str]) -> None:
    """Give the cluster its nodes, unstarted. Each has one command, with fixed ports, for all of its processes."""
    endpoints = [f"tcp://127.0.0.1:{free_port(4)}" for _ in NODES]
    arguments = ("upgrade_values:app", "--config", "shared.toml")
    for name, bind in zip(NODES, endpoints, strict=True):
        cluster._add(
            name, bind, endpoints, app="upgrade_app:app", arguments=arguments, has_data_dir=name not in diskless
        )


class _Rollout:
    """One run. A step that cannot be completed raises `AssertionError`."""

    def __init__(
        self, cluster: ProcessCluster, old: Path, traffic_s: float, ignored: Sequence[str], *, has_disks: bool
    ) -> None:
        self._cluster = cluster
        self._has_disks = has_disks
        self._kinds = (*_KINDS, "events") if has_disks else _KINDS
        self._trees = {"old": str(old), "new": cluster.environment["PYTHONPATH"]}
        self._traffic_s = traffic_s
        self._ignores = [f"--ignore={it}" for it in ignored]
        self._restarts = 0
        self._answered = 0
        self._failures: list[str] = []
        self._waiting: list[str] = []
        self._upgraded: set[str] = set()
        self._half_way: list[str] = []

    def run(self, founder: Path | None) -> dict[str, Any]:
        cluster = self._cluster
        for module in ("upgrade_app.py", "upgrade_values.py"):
            shutil.copy(Path(__file__).with_name(module), cluster.folder)
        (pause := cluster.folder / "pause").touch()
        settings = "expect = 3\n"
        if self._has_disks:
            settings += '[streams.orders]\nsubjects = ["orders.>"]\ncopies = 3\n'
            settings += 'dedup_window = "1h"\n'  # an event is repeated after a whole direction
        else:
            (cluster.folder / "no-stream").touch()
        (cluster.folder / "shared.toml").write_text(settings, encoding="utf-8")
        cluster.environment["FDN_CLUSTER"] = cluster.name
        if founder:
            self._found(founder)
        cluster.environment["PYTHONPATH"] = self._trees["old"]
        self._start_all()
        cluster.environment["PYTHONPATH"] = self._trees["new"]
        self._settle()
        pause.unlink()
        with cluster[0].client() as client:  # a problem that begins during the upgrade would halt it
            eventually("odd orders fail", lambda: _PLANTED in {it.id for it in client.problems.ls()}, _WAIT_S)
        states = [self._state()]
        former = states[0].split()[0]
        forth, back = ("new", fdn.__version__), ("old", former)
        with self._serving(), self._calling(), self._sending_values():
            for tree, version in (forth, back, forth) if self._has_disks else (forth,):
                with self._waiting_across(), self._repeating_values():
                    self._roll(tree, "--to", version)
                states.append(self._state())
            with self._waiting_across(), self._repeating_values():
                self._confirm()
                self._roll("new", "--node", cluster[0].name)
            pause.touch()
        states.append(self._state())
        upgraded = [f"{former} confirmed", f"{fdn.__version__} unconfirmed"] * (2 if self._has_disks else 1)
        if founder:
            upgraded[0] = f"{former} unconfirmed"
        assert states == [*upgraded, f"{fdn.__version__} confirmed"], f"the versions changed otherwise: {states}"
        self._finish_work()
        say("soak: all processes are killed, and start again")
        for node in cluster.nodes:
            node.kill()
        self._start_all()
        self._wake(self._waiting)
        result = self._tally()
        self._command("raft", "verify")
        calls = {"failed_calls": len(self._failures), "client_calls": self._answered, "failures": self._failures[:5]}
        return result | calls | {"restarts": self._restarts, "states": states, "half_way": self._half_way}

    def _found(self, tree: Path) -> None:
        """Let the release in `tree` found the cluster, and stop it. Today's clients refuse that release's nodes."""
        self._cluster.environment["PYTHONPATH"] = str(tree)
        for node in self._cluster.nodes:
            node.start()
        files = [self._cluster.folder / f"{name}.data" / IDENTITY_FILE for name in NODES]
        eventually(
            "all are confirmed",
            lambda: all(it.exists() and json.loads(it.read_bytes())["confirmed"] for it in files),
            _WAIT_S,
        )
        for node in self._cluster.nodes:
            node.stop()

    def _start_all(self) -> None:
        for node in self._cluster.nodes:
            node.start()
        self._cluster.settle()

    @contextlib.contextmanager
    def _serving(self) -> Iterator[None]:
        with self._client(self._cluster[1]) as one, self._client(self._cluster[2]) as other:
            for client in (one, other):
                client.serve("prices", lambda item: len(item))
            yield

    @contextlib.contextmanager
    def _calling(self) -> Iterator[None]:
        def call(client: Client) -> None:
            while not is_over.wait(0.02):
                try:
                    client.call("echo.say", "hello", retry=3)
                    self._answered += 1
                except fdn.Error as error:
                    self._failures.append(repr(error))

        is_over = threading.Event()
        with self._client(*self._cluster.nodes) as client:
            (thread := threading.Thread(target=call, args=(client,))).start()
            try:
                yield
            finally:
                is_over.set()
                thread.join()

    @contextlib.contextmanager
    def _waiting_across(self) -> Iterator[None]:
        """Let workflows wait during the block, and repeat an actor's call after it."""

        def enter() -> object:
            with self._cluster[0].client() as client:
                return client.actor(Book.enter, book_of(names[0]), id=names[0], timeout=_WAIT_S)(names[0])

        names = [f"waits-{self._restarts}-{number}" for number in range(_ORDERS)]
        with self._cluster[0].client() as client:
            for name in names:
                client.submit(order, name, id=name).signal("early", "ter")
        first_steps = {f"{name}/before" for name in names}
        eventually("the workflows wait", lambda: first_steps <= {*self._lines("workflows.done")}, _WAIT_S)
        place = enter()
        yield
        assert enter() == place, f"the repeated call {names[0]} got another reply"
        self._wake(names[: _ORDERS // 2])
        self._waiting += names[_ORDERS // 2 :]

    @contextlib.contextmanager
    def _sending_values(self) -> Iterator[None]:
        """Run a client of each version. The block must pause the traffic at its end."""
        cluster, clients = self._cluster, {}
        with contextlib.ExitStack() as stack:
            for kind, tree in (("former", "old"), ("current", "new")):
                command = [
                    sys.executable,
                    "upgrade_values.py",
                    kind,
                    cluster.name,
                    *(it.endpoint for it in cluster.nodes),
                ]
                environment = cluster.environment | {"PYTHONPATH": self._trees[tree]}
                log = cluster.folder / f"{kind}_client.log"
                clients[log] = stack.enter_context(launch(command, log=log, cwd=cluster.folder, env=environment))
            yield
            for log, client in clients.items():
                assert client.wait(_WAIT_S) == 0, f"a client has failed: {log.read_text('utf-8')}"

    @contextlib.contextmanager
    def _repeating_values(self) -> Iterator[None]:
        """Store work with a small and a large typed value, and repeat it after the block. `_tally` finds a double."""

        def send(name: str) -> tuple[str, ...]:
            value = typed(name)
            with self._client(self._cluster[0]) as client:  # it encodes its first value before it has connected
                runs = (
                    client.submit(delayed, value, after="1h"),
                    client.submit(once, value, id=name),
                    client.submit(staged, name, id=name),
                )
                client.actor(Tally.enter, "all", id=name, timeout=_WAIT_S)(value)
                if self._has_disks:
                    client.publish(STORED, value, id=name)
                return tuple(it.id for it in runs)

        ids = {name: send(name) for name in (f"early-{self._restarts}-{number}" for number in range(2))}
        steps = {f"{name}/keyed step" for name in ids}
        eventually("the workflows with values wait", lambda: steps <= {*self._lines("values.ran")}, _WAIT_S)
        yield
        with self._client(self._cluster[0]) as client:
            for name, (waiting, *_) in ids.items():
                assert send(name) == ids[name], f"the repeated submissions of {name} have not merged"
                client.tasks.run(delayed, waiting).retry()
                client.tasks.run(staged, name).signal("go", typed(name))
                for task, id in ((delayed, waiting), (staged, name)):
                    client.tasks.run(task, id).result(timeout=_WAIT_S)

    def _confirm(self) -> None:
        """Confirm the upgrade, and wait until the connected senders have sent values that must arrive equal."""
        cluster = self._cluster
        (cluster.folder / "confirming").touch()
        self._command("upgrade", "confirm", "--yes")
        files = [cluster.folder / f"{name}.data" / IDENTITY_FILE for name in NODES if self._has_disks]
        eventually(
            "each node knows of the confirmation",
            lambda: all(json.loads(it.read_bytes())["confirmed"] == fdn.__version__ for it in files),
            _WAIT_S,
        )
        time.sleep(self._traffic_s)  # for the nodes' notice to their clients
        (cluster.folder / "confirmed").touch()
        eventually(
            "the nodes and the client send equal values",
            lambda: all(
                any(name.startswith("late") for name in self._lines(f"{it}.acknowledged"))
                for it in ("values", "current_client")
            ),
            _WAIT_S,
        )

    def _wake(self, names: Sequence[str]) -> None:
        with self._cluster[0].client() as client:
            for name in names:
                client.tasks.run(order, name).signal("go", "af")
        wanted = {effect for name in names for effect in effects(name)}
        eventually(f"{', '.join(names)} end", lambda: wanted <= {*self._lines("workflows.done")}, _WAIT_S)

    def _roll(self, tree: str, *selection: str) -> None:
        cluster, asked, log = self._cluster, self._cluster.folder / "restart", self._cluster.folder / "upgrade.log"
        options = ("--watch", str(self._traffic_s), "--timeout", "30s", "--join", cluster[0].endpoint, "--json")
        command = cluster.spawn("upgrade", "run", *options, *self._ignores, *selection, "--", _RESTART, errors=log)
        while command.poll() is None:
            if asked.exists():
                self._restart(cluster[asked.read_text("utf-8").strip()], tree)
                asked.unlink()
            time.sleep(0.05)
        output = command.communicate()[0]
        assert command.returncode == 0, f"fdn upgrade run has failed: {output}{log.read_text('utf-8')}"
        self._check_traffic(cluster[0])

    def _restart(self, node: NodeProcess, tree: str) -> None:
        if 0 < len(self._upgraded) < len(self._cluster.nodes):
            self._half_way.append(state := self._state())
            assert state.endswith(" mixed"), f"half way, the status is {state}"
        self._upgraded = self._upgraded | {node.name} if tree == "new" else self._upgraded - {node.name}
        say(f"soak: {node.name} restarts with the {tree} version")
        assert node.stop() == 0, f"{node.name} did not stop in order"
        self._cluster.environment["PYTHONPATH"] = self._trees[tree]
        node.start()
        self._cluster.environment["PYTHONPATH"] = self._trees["new"]
        self._restarts += 1

    def _check_traffic(self, node: NodeProcess) -> None:
        before = {kind: len(self._lines(f"{kind}.acknowledged")) for kind in (*self._kinds, *_VALUE_SENDERS)}
        self._command("config", "set", f"rollout.step={self._restarts}")
        with node.client() as client:
            assert client.call("prices", "tea") == len("tea"), "the service of the clients has answered wrongly"
            eventually(
                "every node runs the release",
                lambda: all(client.call(f"echo.step@{it.name}") == self._restarts for it in self._cluster.nodes),
                _WAIT_S,
            )
        eventually(
            "all traffic flows",
            lambda: all(len(self._lines(f"{it}.acknowledged")) > before[it] for it in before),
            _WAIT_S,
        )

    def _settle(self) -> None:
        with self._cluster[0].client() as client:
            eventually("three vote", lambda: len(client.call("fdn.raft.peers", {}, channel="coordination")) == 3)
            if self._has_disks:
                eventually("the stream has all copies", lambda: _is_whole(client.streams.info("orders")), _WAIT_S)

    def _client(self, *nodes: NodeProcess) -> Client:
        return Client(*(it.endpoint for it in nodes), cluster=self._cluster.name, timeout=20, key_file="")

    def _state(self) -> str:
        status = json.loads(self._command("upgrade", "status", "--json"))
        return f"{', '.join(status['versions'])} {status['state']}"

    def _command(self, *words: str) -> str:
        done = self._cluster.command(*words, "--timeout", "30s", "--join", self._cluster[0].endpoint)
        assert done.returncode == 0, f"fdn {' '.join(words)}: {done.stderr}"
        return done.stdout

    def _lines(self, name: str) -> list[str]:
        file = self._cluster.folder / name
        return file.read_text("utf-8").split("\n")[:-1] if file.exists() else []

    def _undone(self, kind: str) -> set[str]:
        wanted = {*self._lines(f"{kind}.acknowledged")}
        if kind == "workflows":
            wanted = {effect for name in wanted for effect in effects(name)}
        return wanted - {*self._lines(f"{kind}.done")}

    def _finish_work(self) -> None:
        """Wait until the acknowledged work is done and stored, because a kill would repeat a run under way."""
        time.sleep(self._traffic_s)  # for the requests under way
        give_up_at = time.monotonic() + _WAIT_S
        while any(self._undone(it) for it in self._kinds if it not in _WRITES) and time.monotonic() < give_up_at:
            time.sleep(0.2)
        with self._cluster[0].client() as client:
            eventually("no task runs", lambda: not any(it.running for it in client.tasks.counts()), _WAIT_S)

    def _tally(self) -> dict[str, Any]:
        acknowledged = {kind: {*self._lines(f"{kind}.acknowledged")} for kind in self._kinds}
        with self._cluster[0].client() as client:
            registers = client.quorum("soak", NODES)
            found = {
                "keys": {row.value.decode() for row in client.kv.list("soak/")},
                "sets": client.eventual.set("soak").elements(),
                "registers": {name for name in acknowledged["registers"] if registers.read(name) is not None},
            }
            tasks = {info.id for info in client.tasks.list(limit=None)}
            stored = [event.payload for event in client.replay("orders.new")] if self._has_disks else []
            stored += [event.payload["name"] for event in client.replay(STORED)] if self._has_disks else []
            tallied = client.actor(Tally.entries, "all")()
            books = [client.actor(Book.entries, key)() for key in BOOKS]
        entered, rung = [it for book in books for it in book.entered], [it for book in books for it in book.rung]
        steps = self._lines("workflows.done")
        doubled = [it for kind in ("tasks", "actors") for it in _repeated(self._lines(f"{kind}.done"))]
        doubled += _repeated(entered) + _repeated(rung) + _repeated(steps)
        doubled += _repeated(tallied) + _repeated(self._lines("values.ran"))
        doubled += [step for step in steps if step not in effects(step.split("/")[0])]
        lost = {it: acknowledged[it] - found[it] if it in _WRITES else self._undone(it) for it in self._kinds}
        for kind in ("tasks", "workflows"):
            lost[kind] |= acknowledged[kind] - tasks
        if self._has_disks:
            lost["events"] |= acknowledged["events"] - {*stored}
        lost["actors"] |= acknowledged["actors"] - ({*entered} & {*rung})
        figures = {
            kind: {"acknowledged": len(names), "lost": len(lost[kind]), "refused": len(self._lines(f"{kind}.failed"))}
            for kind, names in acknowledged.items()
        }
        totals = {"lost": sum(map(len, lost.values())), "stored_twice": len(_repeated(stored)), "doubled": len(doubled)}
        return totals | figures | {"doubles": [*doubled, *_repeated(stored)][:5]} | self._tally_values()

    def _tally_values(self) -> dict[str, Any]:
        durable = ("durable",) * self._has_disks
        wanted = {f"{form} {it}" for form in ("plain", "equal") for it in (*_VALUE_CARRIERS, *durable)}
        wanted |= {f"former {it}" for it in (*_VALUE_EXITS, *durable)}
        seen, wrong = self._lines("values.seen"), self._lines("values.wrong")
        untried = sorted(wanted.difference(seen))
        counts = {"right_values": len(seen), "wrong_values": len(wrong), "untried_values": len(untried)}
        return counts | {"value_faults": [*wrong[:5], *untried]}


def _repeated(names: Sequence[str]) -> list[str]:
    return [*(collections.Counter(names) - collections.Counter({*names})).elements()]


def _is_whole(info: Any) -> bool:
    return len(info.holders) == 3 and bool(info.leader) and not info.problem
