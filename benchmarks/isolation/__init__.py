"""One caller floods a node while a bystander uses it. The tests and the `isolation` suite share these modules.

`floods` has the inputs, `bystander` measures their effect, and `clusters` runs both stores with TLS and passwords.
"""
