"""A web page on which a learner drives the production `kvstore.paxos` by hand. `make playground` serves it.

The page (`web/`) runs this package under Pyodide, so it may import only `kvstore.paxos` and the standard library.
`driver` moves the nodes, for the exhaustive search in `tests/search` too. `run` turns the learner's moves into the
driver's steps, `explanations` puts those into words, and `page` answers the page's calls. `rules` has the switches,
`lessons` the guided round, challenges and scenarios, and `bundle` the files. None of this is in the wheels.
"""
