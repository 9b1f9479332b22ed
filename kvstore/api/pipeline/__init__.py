"""The steps that every write and every read takes, whichever transport it came from.

    write: bound and validate -> authorize -> measure -> wait for room -> execute
    read:  bound and validate -> wait for a read index -> authorize -> wait for room -> execute

`write_path` and `read_path` take these steps, and `validation` has the first, which they share. "One way in" in
docs/internals/architecture.md describes them.

Every transport decodes its requests and passes them here as a list. Each step answers the requests that it refuses
and passes on the rest, as one of the types in `kvstore.api.request`. If a step raises `ApiError`, the node itself has
a problem, and the error applies to all requests that are still unanswered.

The requests of a list share one task. If they are unrelated calls, a request that needs a slow step would *hold up
others*, so it continues *alone*, in a task of its own.

A step empties the queue that it is given. Otherwise the queue would keep an answered request in memory, although no
connection is charged for that memory any more.
"""
