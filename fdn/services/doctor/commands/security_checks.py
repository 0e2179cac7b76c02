"""The security checks of `fdn doctor`: mistakes in keys and permissions that admit strangers or lock members out.

A check reports a failure as its result, and never raises. The key checks are skipped if the secret key cannot be read,
and the cluster checks if no node is running.

The authorised set is the file `authorized`: the public keys that nodes accept, and their permissions.
"""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from fdn.cli.connection import connected, send_request
from fdn.cli.options import Invocation
from fdn.errors import Denied, Error, Unreachable
from fdn.keys.audit import check as verify
from fdn.keys.authorized import Authorized, AuthorizedKey, utc
from fdn.keys.key_files import read_authorized, read_key
from fdn.keys.rules import EVERYTHING
from fdn.runtime.membership.identity import stored_name
from fdn.services.doctor.commands.machine_checks import CheckResult, Verdict
from fdn.settings import Settings
from fdn.settings.fields import TEMPORARY
from fdn.settings.path_checks import exposed_mode
from fdn.values.text import first_names

__all__ = ("examine_security",)

_EXPIRY_WARN_S: Final = 14 * 86_400.0  # warn this long before an authorisation expires
_SKEW_S: Final = 5.0
_SHOWN_MAX: Final = 5  # names in one line


def examine_security(invocation: Invocation) -> list[CheckResult]:
    """Run every security check that applies to these settings."""
    try:
        settings = invocation.load().settings
    except Error:
        return []  # the configuration check reports the error
    return [
        *_check_files(settings, time.time()),
        *_check_rule_targets(invocation, settings),
        *_check_cluster(invocation, settings),
    ]


def _check_files(settings: Settings, now: float) -> Iterator[CheckResult]:
    """Check the local files: the data folder, the secret key, the audit log and the authorised set."""
    if settings.data_dir not in ("", TEMPORARY):
        yield _data_folder(Path(settings.data_dir))
    if not settings.key_file:
        yield _without_keys(settings)
        return
    try:
        own = read_key(settings.key_file)
    except Error as error:
        yield CheckResult("secret key", Verdict.FAIL, error.message, error.hint)
        return
    yield _name(settings, own.entry)
    yield _secrets(own.folder, Path(settings.key_file))
    if settings.audit_file:
        yield _audit(Path(settings.audit_file))
    try:
        authorized = read_authorized(own.folder)
    except Error as error:
        yield CheckResult("authorised set", Verdict.FAIL, error.message, error.hint)
        return
    for message in authorized.refused:
        yield CheckResult("authorised set", Verdict.FAIL, message, f"correct the line in {own.folder / 'authorized'}")
    yield _own_key(authorized, own.entry, now)
    yield _expiries(authorized, now)
    yield _rotation(authorized)
    yield _rules(authorized)


def _without_keys(settings: Settings) -> CheckResult:
    if settings.insecure:
        return CheckResult(
            "secret key",
            Verdict.WARN,
            "none, and insecure = true: any program that reaches a node's ports has all rights of a member",
            "`fdn keys init`, then `fdn keys issue` for each node, and key_file in its settings",
        )
    return CheckResult("secret key", Verdict.OK, "none, which is enough on loopback")


def _data_folder(folder: Path) -> CheckResult:
    name = "data folder"
    try:
        mode = exposed_mode(folder.stat())
    except OSError:
        return CheckResult(name, Verdict.OK, f"{folder} is not there yet")
    try:
        stored_name(str(folder))
    except Error as error:
        return CheckResult(name, Verdict.FAIL, error.message, error.hint)
    if mode & 0o077:
        what = "can be read by others, and with it all that the cluster has agreed on"
        return CheckResult(name, Verdict.WARN, f"{folder} {what}", f"chmod 700 {folder}")
    return CheckResult(name, Verdict.OK, f"{folder} is for its user only")


def _name(settings: Settings, own: AuthorizedKey) -> CheckResult:
    """Check that the configured node name is the name in the key."""
    if settings.name not in ("", own.name):
        return CheckResult(
            "secret key",
            Verdict.FAIL,
            f"{settings.key_file} is the key of {own.name}, and this node is to be {settings.name}",
            f"copy {settings.name}.key here, or leave name out: the key says it",
        )
    return CheckResult("secret key", Verdict.OK, f"{settings.key_file}, of {own.name}, is for its user only")


def _secrets(folder: Path, own: Path) -> CheckResult:
    """Check that the key folder holds no secret keys of other nodes or clients."""
    name = "secrets of others"
    others = sorted(path.stem for path in folder.glob("*.key") if path.name != own.name)
    if others:
        return CheckResult(
            name,
            Verdict.WARN,
            f"{folder} also holds the secret keys of {_format_names(others)}: an intruder here can impersonate them",
            "move each to the machine of its owner, and keep none where nodes run",
        )
    return CheckResult(name, Verdict.OK, "none here")


def _audit(path: Path) -> CheckResult:
    name = "audit log"
    if not path.exists():
        return CheckResult(name, Verdict.OK, f"{path} is not there yet")
    try:
        # `good` counts the intact entries, and `damaged` is the number of the first damaged line, if any
        good, damaged, _ = verify(path)
    except Error as error:
        return CheckResult(name, Verdict.FAIL, error.message, error.hint)
    if damaged:
        hint = f"keep {path} as evidence, check its write permissions, and name a new file in audit_file"
        return CheckResult(name, Verdict.FAIL, f"line {damaged} of {path} is not as it was written", hint)
    return CheckResult(name, Verdict.OK, f"{path}: {good} entries, as they were written")


def _own_key(authorized: Authorized, own: AuthorizedKey, now: float) -> CheckResult:
    """Check that the authorised set contains this machine's key, and that the key has not expired."""
    name = "authorisation"
    entry = authorized.owner(own.key)
    if entry is None:
        hint = f"fetch the newest set (`fdn keys pull`); if it was revoked, `fdn keys rotate {own.name}`"
        return CheckResult(
            name, Verdict.FAIL, f"nodes refuse the key of {own.name}: `authorized` does not name it", hint
        )
    if entry.is_expired(now):
        hint = f"`fdn keys rotate {own.name} --days N` where the keys are made"
        return CheckResult(name, Verdict.FAIL, f"the authorisation of {own.name} ended at {entry.until}", hint)
    return CheckResult(name, Verdict.OK, f"{own.name} is a {entry.role}")


def _expiries(authorized: Authorized, now: float) -> CheckResult:
    """Check for authorisations that expire within two weeks. For a name with several keys, the latest expiry counts."""
    name = "ends of authorisations"
    last = {
        # times are compared as text, and "forever" sorts after every date
        entry.name: max((each.until or "forever") for each in authorized.entries_of(entry.name))
        for entry in authorized.expiring
    }
    expiring = sorted(f"{who} at {until}" for who, until in last.items() if until <= utc(now + _EXPIRY_WARN_S))
    if expiring:
        hint = "renew keys with `fdn keys rotate NAME --days N`, or remove them with `fdn keys revoke NAME`"
        return CheckResult(name, Verdict.WARN, f"expiring or expired: {_format_names(expiring)}", hint)
    return CheckResult(name, Verdict.OK, "none within two weeks")


def _rotation(authorized: Authorized) -> CheckResult:
    """Check for unfinished key rotations: names with more than one authorised key."""
    name = "rotated keys"
    several = sorted({entry.name for entry in authorized.entries if len(authorized.entries_of(entry.name)) > 1})
    if several:
        hint = "once each owner runs with its new key, revoke the old key: `fdn keys ls NAME`, `fdn keys revoke KEY`"
        return CheckResult(name, Verdict.WARN, f"more than one key is good for {_format_names(several)}", hint)
    return CheckResult(name, Verdict.OK, f"{len(authorized.entries)} keys, one for each name")


def _rules(authorized: Authorized) -> CheckResult:
    """Check for a rule that allows every client everything, and for clients that no rule allows anything."""
    name = "permissions"
    if any((rule.effect, rule.who, rule.act) == ("allow", "@client", EVERYTHING) for rule in authorized.rules.all):
        hint = "allow what they need, then `fdn acl set default @client all '>'`"
        return CheckResult(name, Verdict.WARN, "every client may do everything", hint)
    clients = {entry.name for entry in authorized.entries if entry.role == "client"}
    idle = sorted(
        who for who in clients if all(rule.effect == "deny" for rule in authorized.rules.applying_to("client", who))
    )
    if idle:
        hint = f"`fdn acl set allow {idle[0]} call 'SERVICE.*'`, or revoke unused keys"
        return CheckResult(name, Verdict.WARN, f"no rule allows anything to {_format_names(idle)}", hint)
    return CheckResult(name, Verdict.OK, f"{len(authorized.rules.all)} rules")


def _check_rule_targets(invocation: Invocation, settings: Settings) -> Iterator[CheckResult]:
    """Warn of each valid rule that probably misses its target. A deny rule is compared with the running services."""
    if not settings.key_file:
        return
    try:
        authorized = read_authorized(Path(settings.key_file).parent)
    except Error:
        return  # `_check_files` reports the error
    services = None
    if any(it.effect == "deny" and it.act in ("call", "serve") for it in authorized.rules.all):
        with contextlib.suppress(Error), connected(invocation) as client:
            services = {it["service"]: it["methods"] for it in send_request(client, "fdn.node.services")}
    for doubt in authorized.doubts(services):
        yield CheckResult("rule", Verdict.WARN, doubt, "`fdn acl set` adds a rule; `fdn acl set default` removes one")


def _check_cluster(invocation: Invocation, settings: Settings) -> Iterator[CheckResult]:
    """Compare this machine's clock and authorised set with a running node's. Yield nothing if no node is running."""
    name = "keys of the cluster"
    try:
        with connected(invocation) as client:
            sent_at = time.time()
            theirs = send_request(client, "fdn.node.info")["time"]
            yield _clocks(theirs, sent_at, time.time())
            if settings.key_file:
                yield _revision(settings, send_request(client, "fdn.keys.get"))
    except Denied as error:
        if "act" not in error.facts:  # with `act`, the key was accepted and only lacks a permission
            yield CheckResult(name, Verdict.FAIL, error.message, "`fdn keys push` where this key was issued lets it in")
    except Unreachable as error:
        if "keys_differ" in error.facts:  # a node that is not running is no security finding
            remedy = "name its key in key_file" if not settings.key_file else "give every node a key, or none"
            yield CheckResult(
                name, Verdict.FAIL, f"{error.message}: only one side uses keys, or the keys differ", remedy
            )
    except Error:
        pass  # a wrong cluster name or a timeout is no security finding


def _clocks(theirs: float, sent_at: float, replied_at: float) -> CheckResult:
    """Check that the node's time lies within the request's round trip, with a tolerance of `_SKEW_S`."""
    name, ahead_s = "clock of the cluster", theirs - (sent_at + replied_at) / 2
    if not sent_at - _SKEW_S < theirs < replied_at + _SKEW_S:
        skew = f"{abs(ahead_s):.0f} s {'ahead of' if ahead_s > 0 else 'behind'} this machine"
        hint = "have both machines take the time from the network (chrony, systemd-timesyncd)"
        return CheckResult(name, Verdict.WARN, f"{skew}: authorisations end at the wrong time, and logs mislead", hint)
    return CheckResult(name, Verdict.OK, "in step with this machine")


def _revision(settings: Settings, text: str) -> CheckResult:
    """Check that the local authorised set equals the cluster's, which is given as `text`."""
    name = "set of the cluster"
    ours, theirs = read_authorized(Path(settings.key_file).parent), Authorized.parse(text)
    if ours.lines == theirs.lines:
        return CheckResult(name, Verdict.OK, f"the same as the local set, revision {theirs.revision}")
    newer = theirs.revision > ours.revision
    hint = (
        "`fdn keys pull` fetches the cluster's set" if newer else "`fdn keys push` applies the local set to the cluster"
    )
    detail = f"revision {theirs.revision} differs from the local revision {ours.revision}"
    return CheckResult(name, Verdict.WARN, detail, hint)


def _format_names(names: list[str]) -> str:
    return first_names(names, _SHOWN_MAX)
