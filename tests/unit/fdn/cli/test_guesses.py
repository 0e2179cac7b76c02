"""First guesses: each runs the matching command (`>`) or names it (`?`)."""

import re
import shlex

import click
import pytest

from fdn.cli.command_aliases import ADVICE, ALIASES, find_command
from fdn.cli.root import root, run

SOURCES = {
    "plain words": """
        list > members; ls > members; status > members; nodes > members; ps > members; call x > request;
        publish x 1 > pub; subscribe x > sub; events ? sub; tail ? sub; stop n1 ? leave; kill ? leave; keys ? kv ls;
        leader > raft peers; services > service ls; services list > service ls; node ls > members; kv set a 1 > kv put;
        kv rm a > kv del; kv -w ? kv watch; kv ls -w ? kv watch; members -w > members; members rm n1 ? leave;
        members set a b ? config show; queue push q 1 > queue put; lock list > lock ls; help ? members;
        help kv set ? kv put; subscribe ? sub; metrics list > metrics ls; metric ls > metrics ls;
        metrics x ? metrics query; ui ? dashboard; log -f > logs; service logs x > logs; traces > trace ls;
        traces slow > trace slow; trace get ab > trace show""",
    "nats": """
        pub x hello > pub; req x 1 > request; server list > members; server ping > rtt; server info > info;
        micro ls > service ls; micro stats x > service stats; kv keys > kv ls; context select a > context use;
        ctx ls > context ls; latency > rtt; trace x ? trace show""",
    "consul": """
        catalog nodes > members; catalog services > service ls; operator raft list-peers > raft peers;
        kv delete a > kv del; kv get -recurse a ? kv ls; kv export ? kv ls; force-leave n1 ? leave; monitor ? sub;
        watch -type=key ? kv watch; maint -enable ? service drain; lock a true ? lock run; keygen ? keys issue;
        services deregister a > service deregister; snapshot save ? raft snapshot; event -name=x ? pub""",
    "kubectl": """
        get nodes ? members; get pods ? members; get svc ? service ls; describe node n1 > info; logs n1 > logs;
        describe service x > service info; top nodes > top; drain n1 ? leave; cordon n1 ? service drain;
        delete node n1 ? leave; cluster-info > info; config view > config show; config get-contexts > context ls;
        config use-context a > context use; exec n1 ? request""",
    "redis-cli": """
        get a > kv get; SET a -1 > kv put; del a > kv del; keys * ? kv ls; scan 0 ? kv ls; PING > rtt; INFO > info;
        psubscribe a.* > sub; cluster nodes > members; lpush q 1 ? queue put;
        blpop q 0 ? queue run; incr a ? kv txn; shutdown ? leave; slowlog get ? trace slow""",
}
GUESSES = [re.split(r" ([>?]) ", each.strip()) for text in SOURCES.values() for each in text.split(";")]


def command_at(words):
    command = root
    for word in words:
        if isinstance(command, click.Group):
            command = command.get_command(None, word)
    assert command is not None, words
    return command


@pytest.mark.long(keep_one_in=8)
@pytest.mark.usefixtures("world")
@pytest.mark.parametrize(("typed", "how", "meant"), GUESSES)
def test_a_first_guess_runs_the_command_or_names_it(typed, how, meant, monkeypatch, capsys):
    monkeypatch.setattr(command_at(meant.split()), "callback", lambda **given: 42)
    assert (run(shlex.split(typed)) == 42) == (how == ">")
    assert how == ">" or f"fdn {meant}" in "".join(capsys.readouterr())


def test_aliases_and_advice_lead_to_commands_that_exist():
    for typed, meant in ALIASES.items():
        assert find_command(click.Context(root), typed.split())[1] is command_at(meant.split()), typed
    for line in re.findall(r"`fdn (.*?)`", " ".join(ADVICE.values())):
        assert not isinstance(command_at(line.split()), click.Group)


def test_guesses_work_on_a_node(agreed, capsys):
    for line in ("set guessed -5", "get guessed", "kv rm guessed", "members list"):
        assert run(line.split()) == 0
    out = capsys.readouterr().out
    assert "\n-5\n" in out
    assert agreed.endpoint in out
