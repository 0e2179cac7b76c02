"""`sim options`: draws task options, submissions and commands together, and compares the product with a model.

- `model`: what the manual promises, without product code.
- `draws`: the options and the values of one seed.
- `story`: the submissions and operator's commands of one seed, given to the product and to the model.
- `worlds`: the product, as its task code over a table in memory, or as real nodes.
- `command`: plays many seeds, and counts the pairs of features that they have reached.
"""

__all__ = ()
