"""The tests of releases that must fail today. `python3 -m tools test --released COMMIT` loads this plugin.

A listed test expects a wrong result, forbids an addition, or pins something that is not public API.
Any other failure is a break: mend the product.
"""

import sys

import pytest

_HINT_FOR_BIND = {
    "The test pins the list of all options as the hint for Celery's `bind=`. The hint names fdn's form.": [
        (
            "test_task_options.py::test_a_wrong_option_fails_at_the_decorator"
            "[options1-no option bind=.*it takes name, retries]"
        ),
    ],
}
_FULL_REGISTERS = {
    "Full registers raise `Overloaded` at once, as the settings promise, and not `NoQuorum` after the timeout.": [
        "test_registers.py::test_refuses_what_does_not_fit",
    ],
}
_GRACE_OF_STEPS = {
    "A cancellation interrupted a step with `undo=` at once, and lost its effect. The step gets 30 s to finish.": [
        "test_workflow_changes.py::test_a_step_that_finishes_as_its_workflow_is_cancelled_is_undone",
    ],
}
_HOLDER_OF_DATA_DIR = {
    "The error blamed another process for a `data_dir` that a node of the same process holds.": [
        "test_identity.py::test_one_process_at_a_time",
        "test_node.py::test_a_data_directory_in_use_is_a_conflict",
    ],
}
_PARTIAL_HANDLERS = {
    "The test forbids a partial as a handler before Python 3.14. A node serves it with its types.": (
        ["test_payloads.py::test_a_partial_is_never_served_without_its_types"] if sys.version_info < (3, 14) else []
    ),
}
_NUMERIC_TEXT = {
    "A pattern found the text `7` not to be at least -1.5, and so never matched a `Decimal`.": [
        "test_sentences.py::test_comparison[>=-1.5--1.5-7]",
    ],
}
# By the first eight digits of a release's commit: each reason, and its tests.
# A name without `[CASE]` stands for all cases.
DIFFERENCES = {
    "44a80b53": {
        **_PARTIAL_HANDLERS,
        **_NUMERIC_TEXT,
        **_FULL_REGISTERS,
        **_HOLDER_OF_DATA_DIR,
        **_GRACE_OF_STEPS,
        "`once` ran a function that returns None, refused its result, and ran it again for each later caller.": [
            "test_typed_rows.py::test_nodes_and_clients_refuse_wrong_types_with_the_same_message",
        ],
        "The test looks for a test of each runbook, and one that uses inner names is left out.": [
            "test_runbooks.py::test_every_runbook_has_a_test",
        ],
        "The test lists all that one class lacks. So `drain` and `subscribe(on_gap=)` of the clients fail it.": [
            "test_verbs.py::test_signatures_and_defaults_differ_exactly_as_listed",
            "test_verbs.py::test_a_planted_signature_fails[name]",
        ],
        "The test searches the source of its folder for a case that uses inner names, and is therefore left out.": [
            "test_verbs.py::test_each_listed_behaviour_differs_and_has_a_case",
            "test_verbs.py::test_each_shared_method_has_a_case",
        ],
        "The test compares the version of the release's C library with that of today's product.": [
            "test_c_library.py::test_the_library_has_fdns_version_and_exports_exactly_its_headers_functions",
        ],
    },
    "ae4fae5b": {
        **_PARTIAL_HANDLERS,
        **_NUMERIC_TEXT,
        **_FULL_REGISTERS,
        **_HOLDER_OF_DATA_DIR,
        **_GRACE_OF_STEPS,
        **_HINT_FOR_BIND,
        "`strict` refused a correct program: a new loop after one that no error has ended. That only warns.": [
            "test_blocking_warnings.py::test_blocking_nodes_and_clients_are_told",
            "test_message_warnings.py::test_a_new_loop_after_an_unhandled_event[True]",
            "test_state_warnings.py::test_a_new_loop_tells_that_it_acknowledges[True-False]",
            "test_state_warnings.py::test_a_new_loop_tells_that_it_acknowledges[True-True]",
        ],
        "`strict` refused a correct program: a map of a task with `retries`. That only warns.": [
            "test_state_warnings.py::test_a_map_tells_of_the_options_that_it_ignores[option2-True]",
        ],
        "The test names an inner class, method or constant in a string.": [
            "test_broadcast.py::test_a_broadcast_leaves_by_the_named_interface",
            "test_log_ring.py::test_a_forked_child_starts_without_lines",
            "test_memory.py::test_an_actor_is_freed_when_it_leaves[cancelled]",
            "test_raft.py::test_recovery_needs_a_log_and_no_dry_run",
        ],
        "The test's fixture patches an inner constant. Today's suite has the same test.": [
            "test_consul_sessions.py::test_nodes_find_each_other",
        ],
        "The test compares the version of the release's C library with that of today's product.": [
            "test_c_library.py::test_the_library_has_fdns_version_and_exports_exactly_its_headers_functions",
        ],
        "The test calls each method that has a duration, and has no arguments for `serve`, which gains one.": [
            "test_durations.py::test_a_node_takes_every_form",
        ],
        "The test looks for a test of each runbook, and one that uses inner names is left out.": [
            "test_runbooks.py::test_every_runbook_has_a_test",
        ],
        "The test lists all arguments that one class lacks. So each addition fails it.": [
            "test_verbs.py::test_signatures_and_defaults_differ_exactly_as_listed",
        ],
        "The test searches the source of its folder for a case that uses inner names, and is therefore left out.": [
            "test_verbs.py::test_each_listed_behaviour_differs_and_has_a_case",
            "test_verbs.py::test_each_shared_verb_has_a_case",
        ],
    },
    "ac953b2b": {
        **_PARTIAL_HANDLERS,
        **_NUMERIC_TEXT,
        **_FULL_REGISTERS,
        **_HOLDER_OF_DATA_DIR,
        **_GRACE_OF_STEPS,
        **_HINT_FOR_BIND,
        "The test lists all commands, or all that one class lacks. So each addition fails it.": [
            "test_every_command.py::test_every_command_has_a_plan",
            *(
                f"test_parity.py::test_verbs_and_arguments_differ_only_as_listed[{case}]"
                for case in ("clients", "blocking nodes", "blocking clients", "kv")
            ),
        ],
        "The test pins the layout of `fdn --help`, which names all commands and describes the everyday ones.": [
            "test_root.py::test_help_lists_the_commands_without_importing_them",
        ],
        "The test calls the inner constructor of `ClientKv`, whose arguments only fdn can supply.": [
            "test_kv.py::test_errors_reach_the_caller",
        ],
        "The test's program imports the inner function `fdn.client.scopes.meta_of`.": [
            "test_otel.py::test_a_client_sends_the_current_span",
        ],
        "The test waits for a restored node to stop its log. The node reports its discarded writes, and follows.": [
            "test_rollback.py::test_neither_a_restart_nor_a_snapshot_hides_that_a_node_has_led_alone",
        ],
    },
    "7d94a01a": {
        **_PARTIAL_HANDLERS,
        **_NUMERIC_TEXT,
        **_FULL_REGISTERS,
        **_HOLDER_OF_DATA_DIR,
        **_GRACE_OF_STEPS,
        **_HINT_FOR_BIND,
        "The healer judged a release without a control group, and so took coincidence for cause.": [
            "test_healer.py::test_a_release_stays_back_only_if_the_failing_code_reads_it_and_recovers",
        ],
        "The healer left two slow instances of five in service, although an experiment can convict each.": [
            (
                "test_healer.py::test_the_healer_stops_at_its_limits_and_says_so"
                "[healing1-slow1-too much looks ill: 2 of 5]"
            ),
        ],
        "A short wait caused a needless replay, which parked a workflow that can finish.": [
            "test_task_tools.py::test_commands_signal_resume_and_repeat_workflows",
        ],
    },
}


def pytest_addoption(parser):
    parser.addoption("--release", help="the full hash of the commit whose tests run")


def pytest_itemcollected(item):
    names = {f"{item.path.name}::{name}" for name in (item.name, item.originalname)}
    for reason, tests in DIFFERENCES.get(item.config.getoption("--release")[:8], {}).items():
        if names.intersection(tests):
            item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
