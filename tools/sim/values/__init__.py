"""`sim values`: checks that a value arrives equal, or is refused. Each seed plays two parts.

Between Python programs:

- `draws`: annotations and their values, with subclasses and hooks.
- `rule`: what must arrive, and what a sender may refuse, without product code.
- `parties`: a cluster with one node or client of each of the four classes.
- `trips`: one value on one carrier, and the verdict on it.
- `carriers`: calls, events, keys, tasks and the other ways in which a value travels.

Towards other languages:

- `json_leaves`, `json_types` and `arrays`: types whose values also have a JSON form, and numpy arrays.
- `json_oracle`: the JSON forms, and an independent schema validator.
- `borders`: the gateway, Node.js, the command line, the stubs and a restart.

`command` plays many seeds.
"""

__all__ = ()
