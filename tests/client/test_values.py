"""Every call that takes or returns a value uses the `values` format. The calls are found by their signatures."""

import copy
import inspect
import re
from fractions import Fraction
from itertools import islice

import pytest
from kvclient import Client, Codec, Compare, Get, Put, UndecodableValue, types

from tests.virtual.threaded import InProcessCluster

FRACTIONS = Codec(lambda value: f"{value.numerator}/{value.denominator}", lambda raw: Fraction(raw.decode()))
OLD, NEW = Fraction(1, 2), Fraction(2, 3)


def stored(kv, _result=None):
    return kv.get("k").value


def elected(kv, value=NEW):
    (election := kv.election("e")).campaign(value)
    return election


def joined(kv):
    (group := kv.group("g")).join(NEW, member_id="a")
    return group


def proclaim(kv):
    kv.election("e").campaign(OLD).proclaim(NEW)
    return kv.get("e/", prefix=True)[0].value


def mirror(kv):
    with kv.mirror("") as mirror:
        return mirror.get("new")


def live(kv):
    with kv.live("", dict) as settings:
        return settings.value["new"]


def commit(kv):
    return kv.txn().when(Compare.value("k") == OLD).then(Put("k", NEW), Get("k")).commit().results[1][0].value


# Each begins with OLD in the key "k" and NEW in the key "new", and must return NEW.
CALLS = {
    "Client.get": lambda kv: kv.get("new").value,
    "Client.get_many": lambda kv: kv.get_many(["new"])[0].value,
    "Client.range": lambda kv: kv.range("new", None)[0].value,
    "Client.scan": lambda kv: [*kv.scan("new")][-1].value,
    "Client.watch Watch.next": lambda kv: kv.watch("new", start_revision=1).next().value,
    "Client.mirror": mirror,
    "Client.live": live,
    "Client.namespace": lambda kv: kv.namespace("n").get("ew").value,
    "Client.put": lambda kv: stored(kv, kv.put("k", NEW)),
    "Client.put_many": lambda kv: kv.put_many({"k": NEW}).differences[0].new.value,
    "Client.copy": lambda kv: kv.copy("new", "copied").differences[0].new.value,
    "Client.move": lambda kv: kv.move("new", "moved").differences[0].new.value,
    "Client.compare_and_swap": lambda kv: stored(kv, kv.compare_and_swap("k", OLD, NEW)),
    "Client.update": lambda kv: kv.update("k", lambda value: value - OLD + NEW),
    "Client.txn Transaction.commit": commit,
    "Client.history": lambda kv: [*kv.history("new")][-1].value,
    "Client.diff": lambda kv: kv.diff("new", 1).differences[0].new.value,
    "Client.rollback": lambda kv: kv.rollback("new", 1).differences[0].old.value,
    "Client.election Election.campaign Election.leader": lambda kv: elected(kv).leader().value,
    "Election.observe": lambda kv: next(elected(kv).observe()).value,
    "Leadership.proclaim": proclaim,
    "Client.group Group.join Group.members": lambda kv: joined(kv).members()["a"],
    "Group.watch": lambda kv: next(joined(kv).watch())["a"],
    "Group.wait_for": lambda kv: joined(kv).wait_for(1)["a"],
}


@pytest.fixture(scope="module")
def cluster():
    with InProcessCluster(nodes=1) as cluster:
        yield cluster


@pytest.fixture
def raw(cluster, connect, request):
    return connect(cluster.endpoints).namespace(f"{request.node.name}/")


@pytest.mark.parametrize("name", CALLS)
def test_call_uses_the_format(raw, name):
    raw.put("k", "1/2")
    raw.put("new", "2/3")
    assert CALLS[name](raw.namespace("", values=FRACTIONS)) == NEW


def test_every_call_with_a_value_in_its_signature_is_listed():
    mentions_value = re.compile(r"~V|\[V\]|\b(value|values|data):|\b(KeyValue|RangeResult|TxnResult|Event|Diff|Plan)\b")
    classes = [cls for _, cls in inspect.getmembers(types, inspect.isclass) if ".blocking." in cls.__module__]
    found = {
        f"{cls.__name__}.{name}"
        for cls in (Client, *classes)
        for name, method in vars(cls).items()
        if name[0] != "_" and inspect.isfunction(method) and mentions_value.search(str(inspect.signature(method)))
    }
    assert found == set(" ".join(CALLS).split())


def test_rollback_repairs_a_value_that_the_format_rejects(raw):
    raw.put("k", "1/2")
    raw.put("k", "1/Z")
    (difference,) = raw.namespace("", values=FRACTIONS).rollback("k").differences
    assert difference.new.value == OLD


# Each returns the entries of the keys "bad" and "good".
LISTINGS = {
    "get": lambda kv: kv.get("", prefix=True),
    "get_many": lambda kv: kv.get_many(["bad", "good"]),
    "range": lambda kv: kv.range("", None),
    "scan": lambda kv: kv.scan(""),
    "txn": lambda kv: kv.txn().then(Get("", prefix=True), Put("other", NEW)).commit().results[0],
    "watch": lambda kv: [event.kv for event in islice(kv.watch("", prefix=True, start_revision=1), 2)],
    "history": lambda kv: [change.kv for change in kv.history("", prefix=True)],
    "diff": lambda kv: [item.new for item in kv.diff("", 1, prefix=True)],
    "rollback": lambda kv: [item.old for item in kv.rollback("", 1, prefix=True).differences],
    "put_many": lambda kv: [item.old for item in kv.put_many({"bad": NEW, "good": NEW}).differences],
}


@pytest.mark.parametrize("name", LISTINGS)
def test_undecodable_entry_is_listed_and_only_its_value_raises(raw, name):
    revision = raw.txn().then(Put("bad", "1/Z"), Put("good", "1/2")).commit().revision
    bad, good = LISTINGS[name](raw.namespace("", values=FRACTIONS))
    assert (bad.key, bad.mod_revision, good.value) == (b"bad", revision, OLD)
    assert "1/Z" in repr(bad)
    assert {copy.deepcopy(bad)} == {bad}
    with pytest.raises(UndecodableValue) as raised:
        _ = bad.value
    assert (raised.value.key, raised.value.value) == (b"bad", b"1/Z")
