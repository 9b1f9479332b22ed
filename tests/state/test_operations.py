"""The table of the operations that etcd lacks."""

import sys
from types import SimpleNamespace

import pytest
from kvproto.etcd.rpc_pb2 import RequestOp, ResponseOp

from kvstore.state import operations
from kvstore.state.operations import EXTENSIONS, RESPONSE_FIELDS
from kvstore.state.operations.base import Extension
from kvstore.state.operations.count import CountRules


def test_every_field_beyond_those_of_etcd_has_rules():
    for message, table in ((RequestOp, EXTENSIONS), (ResponseOp, RESPONSE_FIELDS.values())):
        assert {field.name for field in message.DESCRIPTOR.fields if field.number > 4} == set(table)


def test_no_rule_has_a_default():
    assert Extension.__abstractmethods__ == {name for name in vars(Extension) if not name.startswith("_")}


@pytest.mark.parametrize("rule", sorted(Extension.__abstractmethods__))
def test_operation_that_lacks_a_rule_cannot_be_created(rule):
    others = {name: getattr(CountRules, name) for name in Extension.__abstractmethods__ - {rule}}
    with pytest.raises(TypeError, match=rule):
        type("Incomplete", (Extension,), others)()


@pytest.mark.parametrize("module", [None, SimpleNamespace(RULES=CountRules)], ids=["no module", "no instance"])
def test_field_without_rules_is_an_error_at_import(module, monkeypatch):
    monkeypatch.setitem(sys.modules, "kvstore.state.operations.count", module)
    with pytest.raises(ImportError, match="count"):
        operations._load_rules()
