import dataclasses
import subprocess
import sys

import pytest

import fdn
from fdn.keys.rules import ACTS
from fdn.parts import PARTS, PartOf, Requests, resolve
from fdn.runtime.parts.part import Part
from fdn.settings import value_of
from tests.integration.parts.notes.settings import NotesSettings
from tools.testing.part_imports import owner_of


@pytest.mark.parametrize("part", PARTS, ids=lambda part: part.name)
def test_a_part_implements_exactly_what_it_declares(part):
    kind = resolve(part.module)
    hooks = {
        "handle_request": not isinstance(part.requests, Requests) and part.requests,
        "handle_http": part.routes,
        "on_message": part.protocols,
        "drain": part.drains_before,
    }
    for method, declared in hooks.items():
        assert (getattr(kind, method) is not getattr(Part, method)) == bool(declared), method
    assert {permission.act for permission in part.requests.values()} <= {"", *ACTS}
    keys = {field.name for field in dataclasses.fields(fdn.Settings)}
    assert all(part.name not in keys if ":" in entry else entry in keys for entry in part.settings)


@pytest.mark.parametrize("field", ["name", "commands", "requests", "routes", "protocols"])
def test_no_two_parts_declare_one_name(field):
    names = [name for part in PARTS for name in ([part.name] if field == "name" else getattr(part, field))]
    assert len(names) == len(set(names))


@pytest.mark.long
def test_an_idle_node_imports_no_part():
    program = "import sys, fdn\nwith fdn.sync.Node(fdn.App()) as node: node.stats()\nprint(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    # Every member gossips its standing and whether it may found a group. `node.queue` has a default for `tries`.
    always = tuple(
        f"fdn.coordination.{name}" for name in ("raft_group.lazy_consensus", "founding", "job_queue.dead_letter_queue")
    )
    always += ("fdn.services.blackbox",)  # every node uses it: a death gives no notice
    owned = {name for name in done.stdout.split() if owner_of(name, PARTS) and not name.startswith(always)}
    # The kernel records spans from the start, in a ring whose size is a setting of the traces.
    # The black box has its interval in the settings of `debug`.
    packages = {"fdn.coordination", "fdn.coordination.raft_group", "fdn.coordination.job_queue"}
    assert owned - packages == {
        f"fdn.services.{part}{module}" for part in ("traces", "debug") for module in ("", ".settings")
    }


def test_a_part_adds_a_checked_section_of_settings(monkeypatch):
    declared = PartOf("notes", "", settings=(f"{NotesSettings.__module__}:NotesSettings",))
    monkeypatch.setattr("fdn.settings.node.PARTS", [*PARTS, declared])
    assert value_of(fdn.Settings(), "notes.folder") == "."
    assert value_of(fdn.Node(parts={"notes": NotesSettings("a")}).settings, "notes.folder") == "a"
    for parts in (
        "notes",
        {"note": NotesSettings()},
        {"notes": {"fodler": "."}},
        {"notes": {"folder": 7}},
        {"notes": "."},
        {"notes": NotesSettings(1)},
    ):
        with pytest.raises(fdn.ConfigError, match="note"):
            fdn.Settings(parts=parts)
