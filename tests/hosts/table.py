"""A pytest plugin that prints the table of network faults after every run that tried some."""

_COLUMNS = (
    "Fault",
    "Lasted",
    "Detected after",
    "Recovered after",
    "Failed calls to one host",
    "Failed calls with `retry=3`",
    "Failed writes",
)


def pytest_terminal_summary(terminalreporter):
    told = [pair for report in terminalreporter.stats.get("passed", []) for pair in report.user_properties]
    if rows := [value for name, value in told if name == "fault"]:
        terminalreporter.section("faults between five hosts")
        for row in (_COLUMNS, ["---"] * len(_COLUMNS), *rows):
            terminalreporter.write_line(f"| {' | '.join(row)} |")
        terminalreporter.write_line(dict(told)["history"])
    if figures := [value for name, value in told if name == "network"]:
        terminalreporter.section("far and thin links")
        for figure in figures:
            terminalreporter.write_line(figure)
