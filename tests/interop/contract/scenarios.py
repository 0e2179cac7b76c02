"""Each scenario yields rows of the documented tables: a situation, and its outcome in each language.

The libraries have no virtual clock. So a scenario sleeps where a time limit must pass, and a longer sleep is harmless.
"""

import json
import signal
import time

import fdn
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import KeyFolder
from fdn.keys.rules import Rule
from fdn.testing import eventually, first_line
from fdn.transports.zmq.keypair import new_keypair
from tests.interop.contract.stage import APP, LANGUAGES, Programs
from tests.interop.peers import PATIENCE_S

BEYOND_DEFAULTS_S = 8  # the default timeout, and the limit of a handshake, are 5 s
REDIAL_S = 0.1  # the interval at which the libraries dial a restarting node
RESTARTS_MAX = 8
ROUND_TRIPS = ("call echo", "call echo")  # after which the node has a call that has begun before


def recorded(node, name, last):
    """Return each language's events, once its last one has arrived."""
    with node.client(PATIENCE_S) as script:

        def read():
            return [script.call("recorded", f"record.{name}.{language}") for language in LANGUAGES]

        eventually("the last events arrive", lambda: all(last in it for it in read()), PATIENCE_S)
        return read()


def plain_requests(stage):
    programs = stage.connect()
    yield "The program reads the integer 3 as a float.", programs.run("float echo 3")
    yield "No node serves the called name.", programs.run("call nobody")
    yield "An argument has the wrong type.", programs.run("call text 1")
    yield "The handler raises an exception.", programs.run("call divide 0")
    yield "The handler raises Conflict.", programs.run("call refuse")
    yield "The handler outlasts the call's timeout.", programs.run("call gate 1 200")
    yield "The program publishes to an invalid subject.", programs.run("publish orders..new")
    yield "The program flushes after an invalid subject.", programs.run("flush")
    programs.run(f"publish {'x' * 257}", "flush")
    yield "A subject of 257 characters is reported.", programs.have_reported("x" * 200)
    programs.run("relay relay_{}")
    with stage.cluster[0].client(PATIENCE_S) as script, fdn.headers({"tenant": "7"}):
        tenants = eventually("all serve", lambda: [script.call(f"relay_{it}") for it in LANGUAGES], PATIENCE_S)
    yield "A handler's call carries the incoming headers.", [it == 7 for it in tenants]
    programs.tell(*(f"publish record.close.{{}} {number}" for number in range(50)))
    programs.close()
    yield (
        "The events before a close arrive in order.",
        [it == [*range(50)] for it in recorded(stage.cluster[0], "close", 49)],
    )


def blocked_program(stage):
    programs = stage.connect()
    before = programs.run("connections")
    programs.run("begin gate 2 12000", *ROUND_TRIPS, "publish news", "block")
    stage.open_gate(2)
    time.sleep(12.5)
    programs.unblock()
    yield "The answer 2 arrives in time, while the program blocks beyond the timeout.", programs.run("finish")
    yield "The program flushes its first event after a block of 12 s.", programs.run("flush")
    after = programs.run("call echo", "connections")
    yield "A blocked program keeps its connection.", [one == other for one, other in zip(before, after, strict=True)]


def lost_lease(stage):
    programs = stage.connect()
    programs.tell("lock till-{} 8", "block", "held", "release")
    programs.answers(2)
    with stage.cluster[0].client(PATIENCE_S) as script, script.lock("till-python"), script.lock("till-typescript"):
        programs.unblock()
        yield "A holder that has blocked beyond its lease still sees its lock as held.", programs.answers()
        yield "The program releases a lost lock.", programs.answers()
    yield "The release of a lost lock is reported.", [*programs.have_reported("lost")[:2], "no function"]


def lively_stream(stage):
    programs = stage.connect(timeout_ms=0)
    yield "A stream of 22 steady items outlasts the default timeout.", programs.run("stream ticks 22")
    yield "A stream of 22 steady items outlasts a written timeout.", programs.run("stream ticks 22 5000")


def silent_stream(stage):
    python, typescript, c = programs = stage.connect(timeout_ms=0)
    programs.tell("stream stalling 3")
    first, last = python.answer(), c.answer()
    time.sleep(1)
    stage.open_gate(3)
    yield "A stream of 2 items is silent beyond the default timeout.", [first, typescript.answer(), last]


def full_receiver(stage):
    stage.use_own_cluster(FDN_DATA__BULK_WINDOW_BYTES=str(4 * 2**20)).start(1, app=APP)
    programs = stage.connect(timeout_ms=0)
    programs.tell("flood slow 60000")
    stage.wait_at_gate(60000)
    time.sleep(BEYOND_DEFAULTS_S)
    stage.open_gate(60000)
    yield "Casts wait for a full receiver, whose handler outlasts the default timeout.", programs.answers()


def refused_call(programs, cause):
    """Wait until each program has reported its refusal, and return the outcomes of a further call."""

    def have_learnt():
        programs.run("call echo 1 500")
        return all(programs.have_reported(cause))

    eventually("each program reports its refusal", have_learnt, PATIENCE_S)
    for program in programs:  # Python fails at once, and the libraries dial until the timeout
        program.tell("call echo" if program.language == "python" else "call echo 1 500")
    return programs.answers()


def wrong_cluster(stage):
    programs = stage.start(FDN_CLUSTER="other")
    yield "The program calls with a wrong cluster name.", refused_call(programs, "test")


def refused_key(stage):
    folder = KeyFolder(stage.use_own_cluster().folder / "keys")
    folder.init()
    node_key, node_secret = new_keypair()
    node_file = folder.issue(AuthorizedKey("node", "k1", node_key), node_secret)
    public, secret = new_keypair()
    key_file = folder.issue(AuthorizedKey("client", "shop", public), secret)
    folder.set_rule(Rule("allow", "shop", "call", "echo"))
    places = (
        "--key-file",
        str(node_file),
        "--data-dir",
        str(stage.cluster.folder / "k1"),
        "--bind",
        "tcp://127.0.0.1:0",
    )
    node = stage.cluster.spawn("node", "run", "--json", "--cluster", "test", "--alone", *places, APP)
    endpoint = json.loads(first_line(node))["endpoint"]
    programs = stage.connect(endpoint, FDN_KEY_FILE=str(key_file), KEYS=(public + secret + node_key).hex())
    yield "The program calls without a permission.", programs.run("call divide 1")
    yield "The program flushes after a denied event.", programs.run("publish secrets", "flush")
    yield "A denied event is reported.", programs.have_reported("secrets")
    folder.revoke("shop")
    yield "The program calls with a revoked key.", refused_call(programs, "key")


def killed_and_stopped_node(stage):
    [node] = stage.use_own_cluster(FDN_DRAIN_TIMEOUT_S="120").start(1, app=APP)
    python, typescript, c = programs = stage.connect()
    programs.run("begin gate 1", *ROUND_TRIPS)
    with node.client(PATIENCE_S) as script:
        programs.tell("add count-{} 300")
        eventually(
            "both count", lambda: script.kv.get("count-python") and script.kv.get("count-typescript"), PATIENCE_S
        )
        node.kill()
    node.start()
    yield "The node is killed and restarted during 300 additions.", programs.answers()
    yield "The node is killed during a call.", programs.run("finish")

    programs.run("begin gate 2", *ROUND_TRIPS)
    node.send_signal(signal.SIGTERM)

    def refusal():
        c.tell("call echo 1")
        return c.answer().removeprefix("1")

    refused = eventually("the node refuses calls", refusal, PATIENCE_S)
    for program in (python, typescript):
        program.tell("call echo 1")
    stage.open_gate(2)
    node.wait()
    node.start()
    yield (
        "A call with the answer 1 begins while the only node drains for a restart.",
        [python.answer(), typescript.answer(), refused],
    )
    yield "The node stops in order during a call with the answer 2.", programs.run("finish")


def returning_receiver(stage):
    """The receiver returns after the callers. On a starved machine it may miss their pause, so the restart repeats."""
    [node] = stage.use_own_cluster().start(1, app=APP)
    programs = stage.connect()
    receiver = Programs([stage.start_one("c")])
    receiver.run("relay late")
    outcomes = [None] * len(LANGUAGES)

    def restart():
        eventually("the receiver serves", lambda: programs.run("call late") == ["0"] * 3, PATIENCE_S)
        before = programs.run("connections")
        node.stop()
        receiver.run("block")
        programs.run("begin late")
        node.start()
        eventually("all are back", lambda: all(map(str.__ne__, before, programs.run("connections"))), PATIENCE_S)
        time.sleep(REDIAL_S)
        receiver.unblock()
        return programs.run("finish")

    for _ in range(RESTARTS_MAX):
        outcomes = [best if best == "0" else new for best, new in zip(outcomes, restart(), strict=True)]
        if set(outcomes) == {"0"}:
            break
    yield "A caller returns to the restarted only node just before the client that answers 0.", outcomes


def lost_connection(stage):
    cluster = stage.use_own_cluster()
    [first] = cluster.start(1, app=APP)
    [second] = cluster.start(1)
    programs = stage.connect(first.endpoint, second.endpoint)
    with second.client(PATIENCE_S) as script:  # the cut would prevent new links between the nodes
        for language in LANGUAGES:
            script.publish(f"record.cut.{language}", 0)
    recorded(second, "cut", 0)
    before = programs.run("publish record.cut.{} 1", "flush", "connections")
    cluster.cut_clients(first)
    programs.run("publish record.cut.{} 2")
    eventually("all have moved", lambda: all(map(str.__ne__, before, programs.run("connections"))), PATIENCE_S)
    programs.run("publish record.cut.{} 3")
    recorded(second, "cut", 3)
    cluster.heal()
    with first.client(PATIENCE_S) as script:
        for language in LANGUAGES:
            script.publish(f"record.cut.{language}", 4)
    yield (
        "Events keep their order when a cut heals after a move.",
        [it == sorted(it) for it in recorded(second, "cut", 4)],
    )


# The scenarios of a group run at once.
GROUPS = (
    (plain_requests, blocked_program, lost_lease, lively_stream, silent_stream, wrong_cluster),
    (killed_and_stopped_node, returning_receiver, lost_connection, refused_key, full_receiver),
)
