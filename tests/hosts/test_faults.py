"""One cluster of five hosts goes through one network fault after another. Times are reported, not asserted.

After each fault the whole history so far is checked: see `safety.py`.
"""

import collections
import contextlib
import os
import time

import pytest

from tests.hosts.cluster import Hosts
from tests.hosts.host import NAMES, TIMEOUT_S
from tests.hosts.safety import violations
from tools.testing.hosts import Network, missing

pytestmark = pytest.mark.slow
WRITES = ("put", "cas", "number")


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    if reason := missing():
        pytest.skip(reason)
    with (
        contextlib.closing(Network(NAMES)) as network,
        contextlib.closing(Hosts(network, tmp_path_factory.mktemp("hosts"))) as hosts,
    ):
        for name in NAMES:
            hosts.start(name)
        yield hosts


@pytest.fixture
def fault(hosts, request):
    hosts.wait_whole(hosts.started_at)
    yield Fault(hosts, request.node.user_properties)
    hosts.network.heal()


class Fault:
    """Measures one fault, which begins when this object is made."""

    def __init__(self, hosts, properties):
        self.began = time.monotonic()
        self._hosts = hosts
        self._properties = properties
        self._detected = []

    def wait_seen(self, word, observers, is_seen):
        """Wait for the first view of any observer that shows the fault."""

        def seen():
            return [it.at for it in self._hosts.since(self.began, "view") if it.host in observers and is_seen(it)]

        self._hosts.wait(lambda: "" if seen() else f"{observers} to see: {word}")
        self._detected.append(f"{word} {seen()[0] - self.began:.1f} s")

    def wait_excluded(self, lost):
        """Wait until the other hosts hold these hosts dead, and work without them."""
        cut_at, rest = time.monotonic(), others(*lost)
        self.wait_seen("suspect", rest, lambda view: any(view.status[name] != "alive" for name in lost))
        self.wait_seen("dead", rest, lambda view: all(view.status[name] == "dead" for name in lost))
        self._hosts.wait_working(time.monotonic(), rest)
        assert not [it for it in self._hosts.since(cut_at, "get", *WRITES) if it.host in lost and not it.error]

    def wait_relayed(self, one, other):
        """Wait until two hosts reach each other over a third, and all hosts work."""
        self.wait_seen("relayed", [one, other], lambda view: {one, other} & {*view.relayed})
        self._hosts.wait_working(time.monotonic())

    def last(self, seconds):
        self._hosts.run_until(self.began + seconds * float(os.environ.get("HOSTS_STRETCH", "1")))

    def end(self, title):
        """Heal the network, wait for the cluster to recover, and report."""
        hosts = self._hosts
        hosts.network.heal()
        healed = time.monotonic()
        working = hosts.wait_working(healed)
        hosts.run_until(working + TIMEOUT_S)  # an operation that hung until then has failed by now
        hosts.wait_whole(healed)
        recovered = max([working, *(it.began for it in hosts.since(healed, "call", "retried", *WRITES) if it.error)])
        counts = []
        for kinds in (["call"], ["retried"], WRITES):
            made = [it for it in hosts.since(self.began, *kinds) if it.began <= recovered]
            counts.append(f"{sum(bool(it.error) for it in made)} of {len(made)}")
        print(f"began at {self.began:.3f}, healed at {healed:.3f}")
        detected = ", ".join(self._detected) or "-"
        self.report(title, f"{healed - self.began:.0f} s", detected, f"{recovered - healed:.1f} s", *counts)

    def report(self, *row):
        # The hosts' files are read one after another. A second reading holds every write that the first one saw.
        moment = time.monotonic()
        self._hosts.run_until(moment)
        records = [it for it in self._hosts.records if it.at <= moment]
        assert not violations(records)
        done = collections.Counter(it.kind for it in records if not it.error)
        holds = {(it.lock, it.token) for it in records if it.kind == "holds"}
        history = (
            f"history: {done['get'] + done['put'] + done['cas']} register operations linearizable, "
            f"{done['number']} numbers unique, {len(holds)} lock holds exclusive, {done['received']} messages in order"
        )
        self._properties += [("fault", row), ("history", history)]


def others(*names):
    return [name for name in NAMES if name not in names]


@pytest.mark.long
def test_hosts_with_keys_form_a_cluster(hosts, fault):
    formed = hosts.wait_working(hosts.started_at)
    fault.report("none: five hosts with keys start at once", "-", "-", f"{formed - hosts.started_at:.1f} s", *"---")


@pytest.mark.long
def test_a_host_that_was_cut_off_returns(hosts, fault):
    lost = hosts.followers[-1]
    hosts.network.cut([lost], others(lost))
    fault.wait_excluded([lost])
    fault.last(10)
    fault.end("one host is cut off")


def test_the_larger_half_goes_on_without_the_leader(hosts, fault):
    lost = [hosts.leader, hosts.followers[0]]
    hosts.network.cut(lost, others(*lost))
    fault.wait_seen("new leader", others(*lost), lambda view: view.leader in others(*lost))
    fault.wait_excluded(lost)
    fault.last(8)
    fault.end("halves of 2 and 3, the leader among the 2")


@pytest.mark.long
def test_one_way_loss_is_bypassed(hosts, fault):
    one, other = hosts.followers[:2]
    hosts.network.drop([one], [other])
    fault.wait_relayed(one, other)
    fault.last(7)
    fault.end("one direction between two followers is lost")


@pytest.mark.long
def test_a_follower_that_is_cut_from_the_leader_keeps_kv_lock_and_session(hosts, fault):
    leader, follower = hosts.leader, hosts.followers[0]

    def held():
        own = [it for it in hosts.records if it.host == follower and not it.error]
        token = [it.token for it in own if it.kind == "holds" and it.lock.startswith("kept")][-1]
        return token, [it.output for it in own if it.kind == "session"][-1]

    before = held()
    hosts.network.cut([leader], [follower])
    fault.wait_relayed(leader, follower)
    fault.last(17)  # longer than consensus.session_ttl_s
    hosts.wait_working(time.monotonic())
    fault.end("one follower is cut from the leader only")
    assert held() == before


@pytest.mark.long
@pytest.mark.parametrize(("percent", "seconds"), [(5, 5), (20, 10)])
def test_every_host_works_under_packet_loss(hosts, fault, percent, seconds):
    hosts.network.drop(NAMES, NAMES, percent)
    hosts.wait_working(time.monotonic())
    fault.last(seconds)
    fault.end(f"{percent} % of all packets are lost")


@pytest.mark.long
def test_a_leader_whose_interface_was_down_returns(hosts, fault):
    lost = hosts.leader
    hosts.network.take_down(lost)
    fault.wait_seen("new leader", others(lost), lambda view: view.leader in others(lost))
    fault.wait_excluded([lost])
    fault.last(7)
    fault.end("the leader's interface goes down")


@pytest.mark.long
def test_a_host_logs_that_its_address_is_gone_and_returns_after_a_restart(hosts, fault):
    moved = hosts.followers[0]
    line = f"the address {hosts.network.addresses[moved]} of this node is gone"
    hosts.network.readdress(moved, "10.77.0.99")
    hosts.wait(lambda: "" if line in hosts.log(moved) else line)
    fault.wait_seen("suspect", others(moved), lambda view: view.status[moved] != "alive")
    hosts.wait_working(time.monotonic(), others(moved))
    fault.last(7)
    hosts.kill(moved)
    hosts.start(moved)
    fault.end("a host's address changes; its node is restarted")
