"""The driver of `fdn code breaks`: collects the running code and the new build, and runs each comparison.

It compares the contracts of handlers, the Python interfaces of modules, and the stored values. A *contract* is a
handler's name, parameters and reply type. An *outline* is a module's definitions, imports and call sites.
"""

import fnmatch
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final
from unittest import mock

import msgspec

from fdn.app import App
from fdn.errors import BadRequest, NotFound
from fdn.hosting.app_loader import load_app, load_apps
from fdn.node import Node
from fdn.services.code.breaks.declared_events import event_breaks
from fdn.services.code.breaks.findings import BuildReport
from fdn.services.code.breaks.handler_contracts import handler_breaks
from fdn.services.code.breaks.new_build import NewBuild
from fdn.services.code.breaks.python_calls import InterfaceChange, function_breaks, interface_changes
from fdn.services.code.commands.code_queries import gaps_of, query_code, some_names
from fdn.services.code.commands.stored_values import StoredValueCheck
from fdn.services.code.contracts import Contract, contracts_of
from fdn.services.code.name_resolution import CodeLookup
from fdn.services.code.outline import ModuleOutline, outline_of, stub_of
from fdn.services.code.requests import DescribeApps, GetSource, ListRunning, NodeApps, SearchCode

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("classify_findings", "compare")

_NAME_THE_APP: Final = "name the build's app with --app MODULE:APP"


def compare(client: "Client", build: NewBuild, stored_max: int) -> BuildReport:
    """Compare a build with the cluster.

    All findings go into `BuildReport.breaks`; `classify_findings` then classifies them.
    """
    described = query_code(client, DescribeApps())
    members, report = described.rows, BuildReport(incomplete=gaps_of(described))
    with build.importing(), mock.patch.object(App, "run"):  # a script may end with a bare `app.run()`
        apps = _new_apps(build, members)
        # only the keys of the injectables matter here, because no handler runs
        new = [each for app in apps for each in contracts_of(app, {Node: None})]
        running = _replaced_contracts(build, members, {app.name for app in apps})
        running = _without_moved(running, [it for it, _ in new], members)
        report.checked["handlers"] = len({(it.kind, it.name) for it in running})
        changes, packages = _changed_modules(client, build, report)
        if not apps and not packages:
            raise NotFound(
                f"no node runs a module of this build, which has {some_names(sorted(build.packages))}",
                hint=_NAME_THE_APP,
            )
        # search for the last two components of each changed name, such as a class and its method
        words = sorted({word for change in changes for word in change.obj.path.split(".")[-2:]})
        # `verbs` adds all calls over the cluster, such as `node.call` and `node.publish`
        found = query_code(client, SearchCode(words, verbs=True))
        # missing members make the report incomplete; warnings are only notes
        report.incomplete += gaps_of(msgspec.structs.replace(found, warnings=[]))
        report.notes += found.warnings
        report.breaks += handler_breaks(running, [it for it, _ in new], CodeLookup(found.rows), members)
        report.breaks += event_breaks([it for each in members for it in each.contracts], [it for it, _ in new])
        if changes:
            # a row is (outline, member names); keep the modules that the build does not replace
            staying = [row for row in found.rows if _package(row[0].name) not in packages]
            report.breaks += function_breaks(changes, CodeLookup([*staying, *_outlines(build, packages)]))
        if stored_max:
            check = StoredValueCheck(client, running, new, report, stored_max)
            check.run()
            former = (it for each in members for it in each.children if _package(it.definition) in build.packages)
            names = {app.name for app in apps}
            replaced = {it.name for it in former if it.app in names or not (build.apps or build.only_module)}
            check.check_children(replaced, {it.name: it for app in apps for it in app.children})
    served = {
        it.owner for each in members for it in each.contracts if not it.app and _package(it.definition) in packages
    }
    if served:
        report.notes.append(f"services of node.serve are not compared: {some_names(sorted(served))}")
    if older := sorted(it.node for it in members if it.contracts and not it.has_meanings):
        report.notes.append(
            f"the enums' names and the defaults of {some_names(older)} are not compared; "
            "that needs fdn 0.7.0 there, and on the node of --join"
        )
    return report


def classify_findings(report: BuildReport, allow: Sequence[str], *, strict: bool) -> BuildReport:
    """Apply `--allow` and `--strict`: move the findings that do not stop a rollout to `allowed` or `unused`."""
    findings, report.breaks = report.breaks, []
    unmatched = dict.fromkeys(name.strip() for given in allow for name in given.split(",") if name.strip())
    patterns = [*unmatched]
    for finding in findings:
        if matched := [it for it in patterns if fnmatch.fnmatchcase(finding.name, it)]:
            unmatched = {it: None for it in unmatched if it not in matched}
            report.allowed.append(finding)
        else:
            # `count` is that of the stored values. A declared event may have subscribers that no member describes.
            is_used = finding.callers or finding.count or finding.kind == "event"
            (report.breaks if strict or is_used else report.unused).append(finding)
    report.notes += [f"--allow {name} matches no finding" for name in unmatched]
    if strict:
        report.incomplete, report.unchecked = report.incomplete + report.unchecked, []
    for lines in (report.incomplete, report.unchecked, report.notes):
        lines[:] = dict.fromkeys(lines)
    return report


def _package(name: str) -> str:
    return name.partition(":")[0].partition(".")[0]


def _new_apps(build: NewBuild, members: Collection[NodeApps]) -> list[App]:
    """Load the apps that the command names, or else the build's versions of the running apps."""
    if build.apps:
        return [*dict.fromkeys(map(load_app, build.apps))]
    running = {_package(it.definition) for member in members for it in (*member.contracts, *member.children)}
    if _package(build.only_module) in running:
        build.only_module = ""  # the file stands for its package
    if build.only_module and (apps := load_apps(build.only_module)):
        return apps
    app_refs = set()
    for member in members:
        replaced = {it.app for it in (*member.contracts, *member.children) if _package(it.definition) in build.packages}
        for app, known in (each for each in member.apps if each[0] in replaced):
            if not (app_ref := next((it for it in known if it.partition(":")[0] in build.paths), "")):
                where = f"the build has no {known[0]}" if known else "no global variable holds it"
                raise BadRequest(f"{member.node} runs the app {app!r}, and {where}", hint=_NAME_THE_APP)
            app_refs.add(app_ref)
    return [*dict.fromkeys(map(load_app, sorted(app_refs)))]


def _replaced_contracts(build: NewBuild, members: Collection[NodeApps], apps: Collection[str]) -> list[Contract]:
    """Return the running contracts that the build replaces. Apps of other builds may have the same name."""
    # keyed by encoding, to merge the equal contracts of several members
    declared = list({msgspec.msgpack.encode(it): it for each in members for it in each.contracts if it.app}.values())
    of_packages = [it for it in declared if _package(it.definition) in build.packages]
    if not build.apps and not build.only_module:
        return of_packages
    return [it for it in of_packages if it.app in apps] or [it for it in declared if it.app in apps] or of_packages


def _without_moved(running: list[Contract], new: list[Contract], members: Collection[NodeApps]) -> list[Contract]:
    """Leave out the handlers that the build drops, if an app of another build already runs them."""
    replaced = {(it.app, _package(it.definition)) for it in running}
    others = (
        it for each in members for it in each.contracts if it.app and (it.app, _package(it.definition)) not in replaced
    )
    moved = {(it.kind, it.name, it.owner) for it in others} - {(it.kind, it.name, it.owner) for it in new}
    return [it for it in running if (it.kind, it.name, it.owner) not in moved]


def _changed_modules(client: "Client", build: NewBuild, report: BuildReport) -> tuple[list[InterfaceChange], set[str]]:
    """Return the changes of the running modules' interfaces, and the running packages that the build has."""
    versions = [it for it in query_code(client, ListRunning()).rows if _package(it.module) in build.packages]
    report.checked["modules"] = len({it.module for it in versions})
    changes: list[InterfaceChange] = []
    for version in versions:
        source = build.source(version.module)
        if source is None or source.digest != version.digest:
            try:
                new = stub_of(source.text) if source else ""
            except SyntaxError as error:
                report.incomplete.append(f"{version.module} of the build cannot be parsed: {error}")
                continue
            old = query_code(client, GetSource(version.module, version.digest, as_stub=True))
            report.incomplete += gaps_of(msgspec.structs.replace(old, warnings=[]))
            for stub in old.rows:
                changes += interface_changes(version.module, stub.text, new, build.paths)
    return changes, {_package(it.module) for it in versions}


def _outlines(build: NewBuild, packages: Collection[str]) -> list[tuple[ModuleOutline, tuple[str, ...]]]:
    """Index the build's own modules in `packages`, so that their call sites replace those of the running versions."""
    sources = (build.source(name) for name in build.paths if _package(name) in packages)
    return [
        (outline_of(it.name, it.digest, it.text, is_package=it.path.endswith("__init__.py")), ("new build",))
        for it in sources
        if it is not None
    ]
