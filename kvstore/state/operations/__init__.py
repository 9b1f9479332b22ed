"""The operations of a transaction that etcd lacks, called *extensions*.

Each extension has one module with its *rules*: how the operation is validated, authorized, executed and counted against
the quota.

To add an operation NAME:

1. Add the fields `request_NAME` to `RequestOp` and `response_NAME` to `ResponseOp` in `protos/kvproto/etcd/rpc.proto`,
   and run `make protos`.
2. Write the module `NAME.py` here, with a subclass of `base.Extension` whose instance is `RULES`. `count.py` is an
   example that reads, and `increment.py` is an example that writes.
3. Raise `LATEST_CLUSTER_VERSION` in `kvstore/system/versions.py`, and return it from `required_version`: a node that
   lacks the operation would reject it and diverge. A test reminds you.
4. Offer it in the Python client, under `client/kvclient`. Search there for `Increment`, which is the example:
   - `model/transaction.py`: write its class, and add that to `Operation` and to the check in `TransactionBuilder._add`.
   - `_connection/calls.py`: add a case to `_encode_operation`, and one to `_parse_operation`.
   - `__init__.py`: export the class.
   - `_connection/retry.py`: name it in the error for a server that lacks it.
   - `model/results.py`: if its result has a new type, add that to `OperationResult`.
5. Document its field under "Extensions" in `docs/reference/etcd-compatibility.md`, and its class in
   `docs/reference/python/index.md` and `docs/reference/python/types.md`. Add a line to `CHANGELOG.md`.

A missing module or rule is an error when this package is imported. `tests/state/differential` and
`tests/callers/test_every_call.py` find the operation by its fields, and check that its behaviour matches its rules.
"""

from importlib import import_module
from typing import Any, Final

from kvproto.etcd.rpc_pb2 import RequestOp, ResponseOp

from kvstore.state.operations.base import Extension

_ETCD_OPERATIONS: Final = ("range", "put", "delete_range", "txn")  # see `kvstore.state.transactions.txn`


def _load_rules() -> dict[str, Extension[Any, Any]]:
    """Return the rules of each extension, by name."""
    rules = {}
    for field in RequestOp.DESCRIPTOR.fields:
        name = field.name.removeprefix("request_")
        if name in _ETCD_OPERATIONS:
            continue
        if f"response_{name}" not in ResponseOp.DESCRIPTOR.fields_by_name:
            raise ImportError(f"RequestOp has the field {field.name}; add response_{name} to ResponseOp")
        rules[name] = import_module(f"{__name__}.{name}").RULES
        if not isinstance(rules[name], Extension):
            raise ImportError(f"{__name__}.{name}.RULES must be an instance of a subclass of Extension")
    return rules


_RULES: Final = _load_rules()

EXTENSIONS: Final = {f"request_{name}": rules for name, rules in _RULES.items()}
"""The rules of each extension, by its field in `RequestOp`."""

RESPONSE_FIELDS: Final = {f"request_{name}": f"response_{name}" for name in _RULES}
"""The field of each extension in `ResponseOp`, by its field in `RequestOp`.
"""
