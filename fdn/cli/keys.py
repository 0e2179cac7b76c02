"""`fdn keys`: manages the keys that let nodes and clients connect."""

import contextlib
import math
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, UserPath, cluster_options, output_options
from fdn.cli.output import Column, note
from fdn.errors import BadRequest, ConfigError, DeadlineExceeded, Denied, Error, Unreachable
from fdn.keys.authorized import Authorized, AuthorizedKey, differences, utc
from fdn.keys.key_files import AUTHORIZED, KeyFolder, read_authorized, read_key
from fdn.values.units import parse_long_duration

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("changing", "command", "folder_option", "key_folder", "refuse_bad_lines")

_COLUMNS: Final = (Column("name"), Column("role"), Column("key"), Column("until"))
_DAY_S: Final = 86_400.0
_FOLDER_ALONE: Final = "to change only the folder, set FDN_JOIN=[]"

folder_option = click.option(
    "--dir",
    "folder",
    type=UserPath(path_type=Path, file_okay=False),
    help="The folder of the keys (default: that of key_file in the settings, else ./keys).",
)


def _read_days(text: str) -> float | None:
    """Parse `--days`: a plain number of days, or a duration with a unit. Return None for no expiry."""
    # A plain number passes the parser unchanged, and means days. A duration with a unit comes back in seconds.
    days = parse_long_duration(text) / (_DAY_S if text.strip()[-1:].isalpha() else 1)
    if 36_500 < days < math.inf:
        raise ValueError("expected at most 36500 days")
    return None if days == math.inf else days


_days_option = click.option(
    "--days",
    type=_read_days,
    metavar="DAYS",
    help="Expire after this many days, or a duration such as 12h (default: never, or as before a rotation).",
)
_client_option = click.option(
    "--client", is_flag=True, help="Authorise a client, which can use the cluster but cannot join it."
)


@examples(
    "fdn keys init",
    "fdn keys issue n1",
    "fdn keys issue shop --client",
    "fdn node run --key-file keys/n1.key",
)
@click.group("keys")
def command() -> None:
    """Manage the keys that let nodes and clients connect.

    `fdn kv ls` lists the keys of the key-value store.

    A folder holds the secret keys, NAME.key, and the file `authorized`, which lists the accepted public keys. Copy that
    file beside the key of every node and client. If the settings name a cluster, each change is committed there.
    """


@examples("fdn keys init", "fdn keys init --dir /etc/fdn/keys")
@command.command("init")
@output_options
@folder_option
@click.pass_obj
def init(invocation: Invocation, /, folder: Path | None) -> None:
    """Create a key folder with no authorised keys."""
    keys = key_folder(invocation, folder)
    keys.init()
    invocation.emit({"folder": str(keys.path)})


@examples("fdn keys issue n1", "fdn keys issue shop --client --days 90")
@command.command("issue")
@cluster_options
@folder_option
@_days_option
@_client_option
@click.argument("name")
@click.pass_obj
def issue(invocation: Invocation, /, name: str, client: bool, folder: Path | None, days: float | None) -> None:
    """Make a key for the node or client NAME, and authorise it.

    NAME.key is secret: it belongs on the machine of NAME, and nowhere else.
    """
    _issue(invocation, folder, name, days, client=client, rotate=False)


@examples("fdn keys rotate n1", "fdn keys ls n1", "fdn keys revoke 8f1c03ab")
@command.command("rotate")
@cluster_options
@folder_option
@_days_option
@click.argument("name")
@click.pass_obj
def rotate(invocation: Invocation, /, name: str, folder: Path | None, days: float | None) -> None:
    """Make a new key for NAME. The former one stays authorised until it is revoked.

    To rotate without downtime, restart NAME with the new key, then revoke the old key. The expiry stays without --days.
    """
    for former in _issue(invocation, folder, name, days, client=False, rotate=True):
        note(f"once {name} runs with it, revoke the old key: fdn keys revoke {former.key.hex()[:16]}")


@examples("fdn keys rotate-storage")
@command.command("rotate-storage")
@output_options
@folder_option
@click.pass_obj
def rotate_storage(invocation: Invocation, /, folder: Path | None) -> None:
    """Add a new key for stored secrets to each node's key file in the folder."""
    invocation.emit({"files": [str(path) for path in key_folder(invocation, folder).rotate_storage_key()]})
    note("copy each file to its node, and restart the nodes one at a time")


@examples("fdn keys authorize n4 8f1c03ab... # as `fdn keys ls` shows it where it was made")
@command.command("authorize")
@cluster_options
@folder_option
@_days_option
@_client_option
@click.argument("name")
@click.argument("key")
@click.pass_obj
def authorize(
    invocation: Invocation, /, name: str, key: str, client: bool, folder: Path | None, days: float | None
) -> None:
    """Authorise NAME with an existing public KEY of 64 hexadecimal digits."""
    entry = _entry("client" if client else "node", name, key, days)
    with changing(invocation, folder, grants=True) as keys:
        keys.authorize(entry)
    invocation.emit(_row(entry), *_COLUMNS)
    _note_inherited_rules(keys.authorized(), entry.name)


@examples("fdn keys revoke n3 --yes", "fdn keys revoke 8f1c03ab --yes")
@command.command("revoke")
@cluster_options
@folder_option
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.argument("who", metavar="NAME|KEY")
@click.pass_obj
def revoke(invocation: Invocation, /, who: str, yes: bool, folder: Path | None) -> None:
    """Revoke all keys of a name, or one key by its first digits.

    If the settings name a cluster, it rejects the key's holder at once. Otherwise only the folder changes.
    """
    key_folder(invocation, folder).authorized()  # report a wrong folder before asking for confirmation
    confirm(f"{who} will no longer be able to connect.", yes)
    with changing(invocation, folder, grants=False) as keys:
        revoked = keys.revoke(who.lower())
    invocation.emit([_row(entry) for entry in revoked], *_COLUMNS)
    if not (authorized := keys.authorized()).entries_of(name := revoked[0].name):
        _note_rules(authorized, name, f"these rules stay, and apply to any later key of {name}")


@examples("fdn keys ls", "fdn keys ls n1 --json")
@command.command("ls")
@output_options
@folder_option
@click.argument("name", required=False)
@click.pass_obj
def ls(invocation: Invocation, /, name: str | None, folder: Path | None) -> None:
    """List the authorised keys."""
    keys = key_folder(invocation, folder)
    entries = keys.authorized().entries
    invocation.emit([_row(entry) for entry in entries if name in (None, entry.name)], *_COLUMNS)
    refuse_bad_lines(keys)


@examples("fdn keys push", "fdn keys push --dir /etc/fdn/keys --join 10.0.0.1:7400")
@command.command("push")
@cluster_options
@folder_option
@click.pass_obj
def push(invocation: Invocation, /, folder: Path | None) -> None:
    """Apply this folder's authorised keys and rules to the whole cluster.

    The command needs a node's key. The cluster commits the set by consensus, and every node stores it beside its own
    key. A push that would undo a revocation is refused.
    """
    keys = key_folder(invocation, folder)
    refuse_bad_lines(keys)
    for doubt in keys.authorized().doubts():
        note(doubt)
    with connected(invocation) as client:
        agreed = keys.push(_RemoteSet(client))
    invocation.emit({"revision": agreed.revision, "keys": len(agreed.entries)})


@examples("fdn keys pull", "fdn keys pull --dir /etc/fdn/keys")
@command.command("pull")
@cluster_options
@folder_option
@click.pass_obj
def pull(invocation: Invocation, /, folder: Path | None) -> None:
    """Copy the cluster's authorised keys and rules into this folder, unless it has unpushed revocations."""
    keys = key_folder(invocation, folder)
    before = keys.authorized()
    with connected(invocation) as client:
        authorized = keys.pull(_RemoteSet(client))
    if changes := "; ".join(differences(before.lines, authorized.lines)):
        note(f"this pull has {changes}")
    invocation.emit({"revision": authorized.revision, "keys": len(authorized.entries)})


def _issue(
    invocation: Invocation, folder: Path | None, name: str, days: float | None, *, client: bool, rotate: bool
) -> tuple[AuthorizedKey, ...]:
    """Create and authorise a key pair for `name`, and print its entry. `rotate` rotates an existing name's key.

    Returns:
        The name's entries from before this call, which stay authorised.
    """
    from fdn.transports.zmq.keypair import new_keypair  # imported late, because it loads ZeroMQ

    public, secret = new_keypair()
    entry = _entry("client" if client else "node", name, public.hex(), days)
    name = entry.name
    has_days = click.get_current_context().get_parameter_source("days") is not click.core.ParameterSource.DEFAULT
    with changing(invocation, folder, grants=True) as keys:
        path = keys.issue(entry, secret, is_rotation=rotate, keeps_expiry=not has_days)
    entries = keys.authorized().entries_of(name)
    (issued,) = [each for each in entries if each.key == public]
    invocation.emit(_row(issued) | {"file": str(path)}, *_COLUMNS, Column("file"))
    _note_inherited_rules(keys.authorized(), name)
    return tuple(each for each in entries if each != issued)


def _note_inherited_rules(authorized: Authorized, name: str) -> None:
    """Name the rules that a name's first key gets. They may be those of a former holder of the name."""
    if len(authorized.entries_of(name)) == 1:
        _note_rules(authorized, name, f"these existing rules apply to the new key of {name}")


def _note_rules(authorized: Authorized, name: str, heading: str) -> None:
    if rules := [f"\n  {rule}" for rule in authorized.rules.all if rule.who == name]:
        note(f"{heading}; `fdn acl set default {name} ACT WHAT` removes one:{''.join(rules)}")


def _entry(role: str, name: str, key: str, days: float | None) -> AuthorizedKey:
    until = "" if days is None else utc(time.time() + days * _DAY_S)
    try:
        return AuthorizedKey.parse(f"{role} {name} {key.lower()}")._replace(until=until)
    except ValueError as error:
        raise ConfigError(f"{name!r} with key {key!r}: {error}") from None


def key_folder(invocation: Invocation, folder: Path | None) -> KeyFolder:
    """Return the key folder: `--dir`, or else the folder of the configured `key_file`, or else ./keys."""
    if folder is None:
        key_file = invocation.load().settings.key_file
        folder = Path(key_file).parent if key_file else Path("keys")
    return KeyFolder(folder)


@contextlib.contextmanager
def changing(invocation: Invocation, folder: Path | None, *, grants: bool) -> Iterator[KeyFolder]:
    """Yield the key folder for one change, which it commits to the cluster that the settings name.

    Settings with a key and without `join` name the node at the default address, if one answers.

    A cluster starts only after its first keys exist. So while its cluster is absent, a folder without a revision takes
    a change that `grants` access. It takes any change if a node shows that the cluster runs without keys.
    """
    keys, settings = key_folder(invocation, folder), invocation.load().settings
    before = keys.authorized()
    with contextlib.ExitStack() as stack:
        cluster = None
        try:
            if settings.join or settings.key_file:
                cluster = _cluster_of(before, settings.key_file, invocation, stack)
        except Error as error:
            is_absent = isinstance(error, ConfigError | DeadlineExceeded | Unreachable)
            is_new = is_absent and not before.revision and not error.facts.get("may_want_key")
            is_keyless = not settings.key_file and isinstance(error, ConfigError)  # a node has answered without keys
            if settings.join and not (is_new and (grants or is_keyless)):
                error.hint = "; ".join(filter(None, (error.hint, _FOLDER_ALONE)))
                raise
        yield KeyFolder(keys.path, cluster)
    if cluster is None and (settings.join or before.revision or not grants):
        note(f"only {keys.path / AUTHORIZED} has changed; `fdn keys push` applies it to nodes with another copy")


def _cluster_of(own: Authorized, key_file: str, invocation: Invocation, stack: contextlib.ExitStack) -> "_RemoteSet":
    """Connect to the cluster of a folder's set, with a key that may change it."""
    key = read_key(key_file) if key_file else None
    # A client trusts only the nodes of the set beside its key.
    if key is not None and not own.is_related(read_authorized(key.folder)):
        raise ConfigError(f"the folder shares no key with that of {key_file}", hint="check --dir", key="key")
    client = stack.enter_context(connected(invocation))
    if key is None:
        raise ConfigError(f"the cluster at {client.endpoint} runs without keys", hint="check --join", key="join")
    if key.entry.role != "node":
        hint = "set FDN_KEY_FILE to a key that was issued without --client"
        raise Denied(f"{key_file} is a client's key: only nodes change the authorised keys", hint=hint)
    return _RemoteSet(client)


class _RemoteSet:
    """The authorised set of the cluster to which a client is connected."""

    def __init__(self, client: "Client") -> None:
        self._client = client

    def get(self, *, for_change: bool = False) -> Authorized:
        from fdn.keys.authorized_replication import FOR_CHANGE, OF_CLUSTER  # imported late, because it loads asyncio

        return Authorized.parse(send_request(self._client, "fdn.keys.get", FOR_CHANGE if for_change else OF_CLUSTER))

    def put(self, wanted: Authorized) -> int:
        from fdn.keys.revoked_keys import undoing_error

        # The node would end the connection before its reply.
        if (key_file := self._client.key_file) and not wanted.owner(read_key(key_file).entry.key):
            raise BadRequest(
                f"this would revoke {key_file}, the command's own key",
                hint="set FDN_KEY_FILE to another node's key; or rotate this key, and revoke the old one",
            )
        # A node of 0.6.0 would accept an undoing push. A rule may deny this request.
        with contextlib.suppress(Denied):
            if undone := send_request(self._client, "fdn.keys.undone", str(wanted)):
                raise undoing_error(undone)
        return int(send_request(self._client, "fdn.keys.put", str(wanted)))


def refuse_bad_lines(keys: KeyFolder) -> None:
    """Raise a `ConfigError` that names each invalid line of the file `authorized`, if there is any."""
    if refused := keys.authorized().refused:
        message = "; ".join(refused)
        raise ConfigError(f"{keys.path / AUTHORIZED}: {message}", hint="correct or remove each line", key="key")


def _row(entry: AuthorizedKey) -> dict[str, Any]:
    return {"name": entry.name, "role": entry.role, "key": entry.key.hex(), "until": entry.until or None}
