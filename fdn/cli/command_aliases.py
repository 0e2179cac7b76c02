"""Command aliases and suggestions, for users who type the commands of other tools, such as nats or kubectl.

An entry of `ALIASES` runs the matching fdn command. An entry of `ADVICE` only says what to type: it is for words that
are ambiguous or would stop a node. A real command always takes precedence over both.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

import click

__all__ = ("ADVICE", "ALIASES", "advice_for", "find_command")


def _expand_spellings(table: Mapping[str, str]) -> dict[str, str]:
    """Expand a table whose keys are comma-separated spellings into one entry for each spelling."""
    return {typed: meant for spellings, meant in table.items() for typed in spellings.split(", ")}


ALIASES: Final = _expand_spellings(
    {
        "list, ls, status, nodes, ps, peers, member": "members",
        "node ls, node list, node status, ls nodes, list nodes, catalog nodes, cluster nodes": "members",
        "server ls, server list": "members",
        "services, svc, ls services, list services, catalog services": "service ls",
        "micro": "service",
        "call, req, invoke": "request",
        "publish": "pub",
        "subscribe, psubscribe": "sub",
        "get": "kv get",
        "set, put": "kv put",
        "del": "kv del",
        "ping, latency, node ping, server ping": "rtt",
        "leader, raft leader, raft list-peers, operator raft list-peers": "raft peers",
        "describe, describe node, inspect, node info, server info, cluster info, cluster-info": "info",
        "describe service": "service info",
        "stats": "service stats",
        "health": "service health",
        "log, node logs, service logs": "logs",
        "metric": "metrics",
        "traces": "trace ls",
        "trace get": "trace show",
        "streams, stream report": "stream ls",
        "stream edit": "stream update",
        "stream state": "stream info",
        "stream view, replay, events replay": "stream replay",
        "consumer": "stream consumer",
        "consumers, stream consumers, stream consumer info, stream consumer report": "stream consumer ls",
        "dlq": "stream dead",
        "story": "events story",
        "locks": "lock ls",
        "queues": "queue ls",
        "contexts, config get-contexts": "context ls",
        "ctx": "context",
        "config use-context": "context use",
        "config current-context": "context show",
        "explain": "config explain",
        "validate": "config validate",
    }
)

_EVENTS: Final = "`fdn sub '>'` prints all events"
_WATCH_KEYS: Final = "`fdn kv watch PREFIX` prints each change of keys"
_STOP: Final = "`fdn leave NODE` drains a node and stops it"
ADVICE: Final = _expand_spellings(
    {
        "stop, kill, shutdown, down, restart, force-leave, node stop, node rm, node leave, node drain": _STOP,
        "members rm, members remove, members del, members delete, members leave": _STOP,
        "members add, members join, node add, node join": "`fdn join HOST:PORT` joins the cluster of another node",
        "members set": "a member reads its own settings, see `fdn config show`; `fdn kv put KEY VALUE` sets a key",
        "drain, cordon, uncordon, maint": f"{_STOP}; `fdn service drain NAME` takes one service out of use",
        "rm, delete, remove": f"`fdn kv del KEY` removes a key; {_STOP}",
        "start, serve, server, cluster": "`fdn run MODULE:APP` serves an app; `fdn up 3` starts a local cluster",
        "events, event, tail, monitor": f"{_EVENTS}; `fdn pub SUBJECT BODY` publishes one",
        "watch": f"`fdn members --watch` follows the members; {_WATCH_KEYS}; {_EVENTS}",
        "profile, flamegraph, pprof": "`fdn debug profile --all` writes a flame graph of the cluster",
        "ui, web": "`fdn dashboard --open` opens the web page; `fdn top` shows its overview in the terminal",
        "metrics": "`fdn metrics query NAME` shows one metric",
        "slowlog": "`fdn trace slow` lists the slowest calls",
        "trace": "`fdn trace show ID` shows a trace; `fdn debug trace METHOD` prints live calls",
        "exec": "`fdn request TARGET BODY` calls a service; `fdn lock run NAME -- COMMAND` runs a command under a lock",
        "get nodes, get node, get pods, get members": "`fdn members` lists the nodes; `fdn kv get KEY` reads a key",
        "get services, get svc": "`fdn service ls` lists the services; `fdn kv get KEY` reads a key",
        "keys, scan, exists, mget, dbsize, kv export": "`fdn kv ls PREFIX` lists the key-value store",
        "incr, decr, multi": "`fdn kv txn TRANSACTION` changes keys atomically",
        "stream consumer add, stream consumer create, stream consumer next": (
            "the first consumer creates its group: `fdn sub PATTERN --durable GROUP`"
        ),
        "xadd, stream pub, stream publish": "`fdn pub SUBJECT BODY` stores an event in the stream of its subject",
        "lpush, rpush": "`fdn queue put NAME VALUE` adds an item",
        "lpop, rpop, blpop, queue pop, queue get": "`fdn queue run NAME -- COMMAND` takes an item",
        "lock": "`fdn lock run NAME -- COMMAND` runs a command under a lock",
        "keygen": "`fdn keys issue NAME` makes a key",
        "snapshot, save": "`fdn raft snapshot` writes a snapshot",
        "init, create": "`fdn new app NAME` creates an app",
    }
)

# Within a group, a word stands for the first of its synonyms that the group has.
_SYNONYMS: Final = (
    ("ls", "peers", "show", "list", "keys"),
    ("put", "set", "add", "push", "create"),
    ("del", "rm", "remove", "delete"),
    ("get", "read", "cat"),
    ("info", "show", "status", "describe", "inspect", "view"),
    ("watch", "tail", "follow"),
    ("stats", "stat"),
    ("call", "request", "req"),
    ("use", "select", "switch"),
    ("run", "start"),
)


def find_command(ctx: click.Context, words: Sequence[str]) -> tuple[list[str], click.Command, list[str]]:
    """Return the path of the command that `words` mean, that command, and its arguments.

    Raises:
        click.UsageError: The words name no command. The message says what to type.
    """
    command, rest = ctx.command, list(words)
    path: list[str] = []
    while isinstance(command, click.Group) and rest and not rest[0].startswith("-"):
        names, word = command.list_commands(ctx), rest[0].lower()
        if word == "help":
            # `fdn help kv` becomes `fdn kv --help`.
            rest = [*rest[1:], "--help"]
            continue
        # A group may have a default subcommand. A word that looks like a path is that subcommand's argument.
        if word not in names and (default := getattr(command, "default_command", "")) and not word.isalpha():
            word, rest = default, [default, *rest]
        if word not in names:
            typed = [*path, word, *rest[1:]]
            known = _longest_prefix(typed, {*ALIASES, *ADVICE})
            if known in ALIASES:
                return find_command(ctx, _expand_alias(ctx, known, typed))
            # Synonyms apply only inside a group; `path` is empty at the top level.
            synonyms = [name for group in _SYNONYMS if path and word in group for name in group if name in names]
            if not synonyms:
                advice = ADVICE.get(known) or _suggest(word, names, path)
                if path and known in ADVICE:
                    advice = f"{advice}; {_suggest(word, names, path)}"
                if hasattr(command, "default_command"):
                    advice = f"{advice}; for a file of that name, write ./{rest[0]}"
                # Quote the longer of the words as typed and the phrase that has advice.
                unknown = max(" ".join([*path, rest[0]]), known, key=len)
                raise click.UsageError(f'there is no command "{unknown}"; {advice}', ctx)
            word = synonyms[0]
        command = command.get_command(ctx, word) or command
        path, rest = [*path, word], rest[1:]
    return path, command, rest


def advice_for(path: Sequence[str], arguments: Sequence[str]) -> str:
    """Return what to type when an existing command has refused its arguments, or an empty string."""
    options = {word.lstrip("-") for word in arguments if word.startswith("-")}
    if "kv" in path and options & {"w", "watch", "f", "follow"}:
        return _WATCH_KEYS
    if "kv" in path and options & {"r", "recurse", "recursive", "prefix"}:
        return "`fdn kv ls PREFIX` lists keys by prefix; `fdn kv del PREFIX --prefix` removes them"
    # More `KEY=VALUE` words than options: the shell has split the description of a socket.
    if list(path) == ["bridge"] and sum("=" in word for word in arguments) > len(options):
        return "put the words of each socket in quotes: --req 'bind=5555 call=greet'"
    if list(path) == ["sub"] and not arguments:
        return _EVENTS
    return ADVICE.get(" ".join([*path, *arguments[:1]]), "")


def _longest_prefix(words: Sequence[str], known: Collection[str]) -> str:
    """Return the longest prefix of up to three words that is in `known`, or an empty string."""
    return next((key for count in (3, 2, 1) if (key := " ".join(words[:count])) in known), "")


def _expand_alias(ctx: click.Context, alias: str, typed: Sequence[str]) -> list[str]:
    """Replace the alias at the start of `typed` with the command that it stands for."""
    meant, rest = ALIASES[alias].split(), typed[len(alias.split()) :]
    if rest and meant[1:] == ["ls"]:  # `services` alone lists them, but `services info` is `service info`
        group = find_command(ctx, meant[:1])[1]
        if isinstance(group, click.Group) and rest[0] in (*group.list_commands(ctx), "list"):
            return [meant[0], *rest]
    return [*meant, *rest]


def _suggest(word: str, names: Sequence[str], path: Sequence[str]) -> str:
    """Return advice for an unknown word: the closest command name, or else where to find the commands."""
    import difflib  # imported late, because only an error needs it

    near = difflib.get_close_matches(word, names if path else [*names, *ALIASES], n=1, cutoff=0.7)
    if near:
        return f'did you mean "{near[0] if near[0] in names else ALIASES[near[0]]}"?'
    return f"`fdn {' '.join(path)}` has {', '.join(names)}" if path else "`fdn cheat` shows examples by topic"
