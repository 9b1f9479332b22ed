"""`Client.copy` and `Client.move`. The tests of `kv-client cp` and `mv` cover their plans in depth."""

import pytest
from kvclient.errors import KeyHasLease, NothingToCopy

pytestmark = pytest.mark.kv_cluster(nodes=1)


async def contents(client):
    return {kv.key.decode(): kv.value async for kv in client.scan("")}


async def test_folder_is_copied_and_moved_within_a_namespace(virtual_cluster):
    client = virtual_cluster.client(values="json")
    shop = client.namespace("shop/")
    await client.put_many({"shop/test/a": 1, "shop/test/db/host": "h", "shop/prod/own": 2, "test/a": "outside"})
    before = await contents(client)

    preview = await shop.copy("test/", "prod/", prefix=True, exclude=["db"], dry_run=True)
    assert [(item.key, item.old, item.new.value) for item in preview.differences] == [(b"prod/a", None, 1)]
    assert await contents(client) == before
    await shop.copy("test/", "prod/", prefix=True, exclude=["db"], unchanged_since=preview.base_revision)
    moved = await shop.move("prod/", "live/", prefix=True)
    assert await contents(shop) == {"test/a": 1, "test/db/host": "h", "live/a": 1, "live/own": 2}

    await shop.rollback("", prefix=True, changes=moved.revisions)
    assert await contents(client) == before | {"shop/prod/a": 1}


@pytest.mark.parametrize(
    ("source", "destination", "options", "error"),
    [
        ("a/", "b/", {}, NothingToCopy),
        ("a/", "b/", {"prefix": True, "exclude": ["typo"]}, NothingToCopy),
        ("a/k", "held", {}, KeyHasLease),
        ("", "b/", {"prefix": True}, ValueError),
        ("a/", "b", {"prefix": True}, ValueError),
        ("a/k", "b/", {}, ValueError),
        ("a/", "a/", {"prefix": True}, ValueError),
        ("a/k", "b", {"exclude": ["k"]}, ValueError),
        ("a/", "a/b/", {"prefix": True, "atomic": False}, ValueError),
        ("a/", "b/", {"prefix": True, "exclude": "k"}, TypeError),
    ],
)
async def test_refused_move_writes_nothing(virtual_cluster, source, destination, options, error):
    client = virtual_cluster.client()
    await client.put("a/k", "v")
    await client.put("held", "v", ttl=600)
    with pytest.raises(error):
        await client.move(source, destination, **options)
    assert await contents(client) == {"a/k": b"v", "held": b"v"}
