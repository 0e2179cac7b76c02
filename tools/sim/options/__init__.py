"""`sim options`: draws task options, submissions and orders together, and compares the product with a model.

| module | job |
|---|---|
| `model` | what the manual promises, without product code |
| `draws` | the options and the values of one seed |
| `story` | the submissions and orders of one seed, given to the product and to the model |
| `worlds` | the product: its task code over a table in memory, or real nodes |
| `command` | plays many seeds, and counts the pairs of features that they have reached |
"""

__all__ = ()
