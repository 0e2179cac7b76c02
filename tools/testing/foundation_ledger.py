"""The ledger of the behaviours of Foundation 1.x. As a program, it prints each entry as JSON."""

import json
import re
import tomllib
from pathlib import Path

__all__ = ("read", "summary")


def read(root: Path) -> dict[str, dict[str, str]]:
    """Return each behaviour with its origin or reason, by state. A behaviour without a test function is `missing`."""
    folder = root / "tests" / "compat"
    sources = "\n".join(path.read_text(encoding="utf-8") for path in folder.glob("test_*.py"))
    cases = set(re.findall(r"^def test_(\w+)", sources, re.MULTILINE))
    states: dict[str, dict[str, str]] = {"ported": {}, "strengthened": {}, "not applicable": {}, "missing": {}}
    for origin, entry in tomllib.loads((folder / "ledger.toml").read_text(encoding="utf-8")).items():
        states["not applicable"] |= entry.get("not_applicable", {})
        for name in entry.get("ported", ()):
            states["ported" if name in cases else "missing"][name] = origin
        for name, how in entry.get("strengthened", {}).items():
            states["strengthened" if name in cases else "missing"][name] = how
    return states


def summary(root: Path) -> tuple[str, int]:
    """Return the ledger in one line, and the number of missing behaviours."""
    states = read(root)
    counts = ", ".join(f"{len(names)} {state}" for state, names in states.items())
    return counts + (f": {', '.join(states['missing'])}" if states["missing"] else ""), len(states["missing"])


if __name__ == "__main__":
    print(json.dumps(read(Path(__file__).parents[2]), indent=2))
