import json
from pathlib import Path

import pytest

from fdn.cli.exit_codes import report
from fdn.errors import ConfigError, Conflict, Error
from fdn.hosting.processes.child_cluster import ClusterPlan, describe_end, start_error

LOG = Path("/tmp/n1.log")
PLAN = ClusterPlan(LOG.parent)


def test_ports_go_up_in_groups_of_four_and_are_searched_for():
    assert [PLAN.bind(number) for number in range(3)] == [
        "tcp://127.0.0.1:7400+",
        "tcp://127.0.0.1:7404+",
        "tcp://127.0.0.1:7408+",
    ]
    assert [PLAN.name(number) for number in range(2)] == ["n1", "n2"]


def test_requested_ports_are_taken_or_refused():
    assert ClusterPlan(LOG.parent, base_port=9000, search=False).bind(1) == "tcp://127.0.0.1:9004"


def test_ephemeral_ports():
    assert ClusterPlan(LOG.parent, base_port=0).bind(2) == "tcp://127.0.0.1:0"


@pytest.mark.parametrize(
    ("status", "words"), [(3, "ended with status 3"), (-9, "was ended by SIGKILL"), (-255, "was ended by signal 255")]
)
def test_the_end_of_a_process_in_words(status: int, words: str):
    assert describe_end(status) == words


def written(**error: object) -> str:
    return "a line of the log\n" + json.dumps({"error": error}) + "\n"


def test_a_nodes_own_error_is_passed_on():
    text = written(code="config", message="fdn.toml:3: unknown key nmae", hint="did you mean name?", exit=2)
    error = start_error("n1", 2, text, LOG, PLAN)
    assert type(error) is ConfigError
    assert str(error) == "node n1 did not start: fdn.toml:3: unknown key nmae; did you mean name?"
    assert error.__notes__ == [f"its log is {LOG}"]


@pytest.mark.parametrize(
    ("cause", "hint"),
    [
        (
            Conflict("the port is taken", hint="bind", endpoint="tcp://127.0.0.1:9000"),
            "name another first port with --base-port (now 9000), or 0 for any",
        ),
        (Conflict("tcp://127.0.0.1:9000 has a member of this name", hint="rename"), "rename"),
    ],
)
def test_only_a_taken_port_error_names_the_option_for_ports(cause: Conflict, hint: str, capsys):
    status = report(cause, as_json=True)
    error = start_error("n1", status, capsys.readouterr().err, LOG, ClusterPlan(LOG.parent, base_port=9000))
    assert (type(error), error.hint) == (Conflict, hint)


def test_unstructured_output_of_a_node_is_quoted():
    error = start_error("n2", -11, "Traceback\nSegmentation fault\n\n", LOG, PLAN)
    assert type(error) is Error
    assert error.message == "node n2 was ended by SIGSEGV before it was ready: Segmentation fault"
    assert str(LOG) in error.hint


@pytest.mark.parametrize("text", ["", "\n", '{"error": \n', '{"error": {}}\n'])
def test_any_output_of_a_node_yields_an_error(text: str):
    assert start_error("n1", 1, text, LOG, PLAN).message.startswith("node n1 ended with status 1 before")
