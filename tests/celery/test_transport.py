"""The broker, through kombu. `make test-celery` runs kombu's own tests."""

import os
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery
from kombu import Connection, Exchange, Queue
from kombu.exceptions import OperationalError
from kvclient.celery import MessageRejected

from tests.waiting import WAIT_S, block_until

BROADCASTS = Exchange("broadcasts", "fanout")


def publish(connection, queue, body, **options):
    connection.Producer().publish(body, routing_key=queue, **options)


def receive(connection, queues, count, **options):
    """Consume `count` messages without acknowledging them."""
    received = []
    queues = [Queue(queue) if isinstance(queue, str) else queue for queue in queues]
    with connection.Consumer(queues, on_message=received.append, **options):
        while len(received) < count:
            connection.drain_events(timeout=WAIT_S)
    return received


def payloads(messages):
    return [message.payload for message in messages]


def keys(client, prefix):
    return [row.key for row in client.scan(prefix, keys_only=True)]


def test_higher_priorities_come_first_and_queues_take_turns(connection):
    for queue, body, priority in [("a", "a1", None), ("a", "a2", 0), ("b", "b1", 0), ("b", "b2", 0)]:
        publish(connection, queue, body, priority=priority)
    publish(connection, "a", "high", priority=1)
    publish(connection, "b", "highest", priority=255)
    assert payloads(receive(connection, ["a", "b"], 6)) == ["highest", "high", "b1", "a1", "b2", "a2"]


def test_consumer_holds_no_more_than_its_prefetch_count(connection, client):
    for number in range(5):
        publish(connection, "jobs", number)
    received = []
    with connection.Consumer([Queue("jobs")], on_message=received.append, prefetch_count=2):
        for count in (2, 3):
            while len(received) < count:
                connection.drain_events(timeout=WAIT_S)
            with pytest.raises(TimeoutError):
                connection.drain_events(timeout=0.2)
            assert client.queue("celery/queues/jobs/0").stats().taken == 2
            received[count - 2].ack()


def test_closing_returns_messages_in_order_however_often(connection):
    for number in range(3):
        publish(connection, "jobs", number)
    for is_redelivered in [False] + 6 * [True]:
        with connection.clone() as other:
            messages = receive(other, ["jobs"], 3)
            assert payloads(messages) == [0, 1, 2]
            assert {message.delivery_info["redelivered"] for message in messages} == {is_redelivered}


@pytest.mark.parametrize("body", [bytes(range(256)), b"\n\n", os.urandom(1_400_000)], ids=["all", "lines", "large"])
def test_body_and_headers_arrive_unchanged(connection, body):
    headers = {"note": "two\nlines é", "when": datetime(2030, 1, 2, tzinfo=UTC)}
    publish(connection, "jobs", body, headers=headers, content_type="application/data", content_encoding="binary")
    (message,) = receive(connection, ["jobs"], 1)
    assert (message.body, message.headers) == (body, headers)


@pytest.mark.parametrize("size", [1_600_000, 5_000_000, 40_000_000])
def test_task_that_is_too_large_is_an_error_for_its_sender(url, connection, size):
    with Celery(broker=url, set_as_current=False) as app:
        with pytest.raises(MessageRejected, match=rf"{size // 10**6},[\d,]+ bytes.*--max-request-bytes"):
            app.send_task("resize", ["x" * size])
        app.send_task("resize", ["small"])
    assert receive(connection, ["celery"], 1)[0].payload[0] == ["small"]


def test_countdown_passes_in_the_store_and_purge_spares_held_messages(connection, client):
    publish(connection, "jobs", "later", headers={"eta": (datetime.now(UTC) + timedelta(days=90)).isoformat()})
    for eta in ("2001-01-01T00:00:00+00:00", "2999-01-01T00:00:00", "soon", None):
        publish(connection, "jobs", "now", headers={"eta": eta})
    publish(connection, "jobs/0", "another queue")
    stats = client.queue("celery/queues/jobs/0").stats()
    assert (stats.waiting, stats.delayed) == (4, 1)
    publish(connection, "jobs", "urgent", priority=9)
    publish(connection, "jobs", "held", priority=9)
    channel = connection.default_channel
    held = channel.basic_get("jobs")
    assert channel.queue_purge("jobs") == 6
    held.requeue()
    assert [channel.queue_declare(name).message_count for name in ("jobs", "jobs/0")] == [1, 1]


def test_job_that_is_no_message_is_set_aside(connection, client):
    jobs = client.queue("celery/queues/jobs/0")
    for value in (b"\xff", b"[]", b'{"properties": {}}'):
        jobs.put(value)
    publish(connection, "jobs", "good")
    assert payloads(receive(connection, ["jobs"], 1, prefetch_count=1)) == ["good"]
    assert jobs.stats().failed == 3


def test_sender_needs_no_declaration_to_route_by_type(connection):
    logs = Exchange("logs", "topic")
    queues = [Queue("errors", logs, "*.error"), Queue("all", logs, "#"), Queue("copy", BROADCASTS)]
    for queue in queues:
        queue(connection).declare()
    with connection.clone() as sender:
        publish(sender, "db.info", 1, exchange="logs")
        publish(sender, "db.error", 2, exchange="logs")
        publish(sender, "anything", 3, exchange="broadcasts")
        queues[1](connection).unbind_from(logs, "#")
        publish(sender, "db.error", 4, exchange="logs")
    assert [queue(connection).purge() for queue in queues] == [2, 2, 1]


def test_mailboxes_get_every_message_and_leave_nothing(connection, client):
    mailbox = Queue("worker", BROADCASTS, auto_delete=True)
    with connection.clone() as first, connection.clone() as second:
        for owner in (first, second):
            mailbox(owner).declare()
        for number in range(20):
            publish(connection, "", number, exchange="broadcasts")
        for owner in (first, second):
            assert payloads(receive(owner, [mailbox], 20)) == list(range(20))
    assert (keys(client, ""), client.list_leases()) == ([], ())


def test_mailbox_returns_after_its_lease_has_ended(url, connection, client):
    mailbox = Queue("worker", BROADCASTS, auto_delete=True)
    with Connection(url, transport_options={"ttl": 2}) as owner:
        mailbox(owner).declare()
        client.revoke_lease(*client.list_leases())
        block_until(lambda: keys(client, "celery/bindings/"))
        publish(connection, "", "again", exchange="broadcasts")
        assert block_until(mailbox(owner).get).payload == "again"


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_that_closes_the_connection_leaves_the_parent_alone(connection, client):
    Queue("worker", BROADCASTS, auto_delete=True)(connection).declare()
    publish(connection, "jobs", "held")
    receive(connection, ["jobs"], 1)
    if (child := os.fork()) == 0:
        try:
            publish(connection, "other", "from the child")
            connection.close()
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    assert client.queue("celery/queues/jobs/0").stats().taken == 1
    assert keys(client, "celery/bindings/")
    assert payloads(receive(connection, ["other"], 1)) == ["from the child"]


def test_path_separates_applications(client):
    with Connection(f"kvstore://127.0.0.1:1,{client.endpoints[0]}/shop", connect_timeout=WAIT_S) as connection:
        publish(connection, "jobs", 1)
    assert len(client.queue("shop/queues/jobs/0")) == 1


def test_unreachable_cluster_is_an_operational_error():
    with Connection("kvstore://127.0.0.1:1", connect_timeout=0.1) as connection, pytest.raises(OperationalError):
        connection.ensure_connection(max_retries=0)


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        ("kvstore://", "neither hosts nor a directory"),
        ("kvstores:///data", "neither TLS nor options"),
        ("kvstore://app:secret@/data?id=2", "neither TLS nor options"),
        ("kvstore://app:secret@db1?colour=red", "unknown URL parameter"),
        ("kvstore://app:secret@db1:port", "not between 1 and 65535"),
    ],
)
def test_bad_url_is_explained(url, advice):
    with pytest.raises(ValueError, match=advice) as caught:
        Connection(url).connect()
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("hosts", ["db1", "db1:2379,db2:2379", "[::1]:2379,[::2]:2379"])
def test_reports_hide_the_password(hosts):
    url = f"kvstores://app:se%2Fcret@{hosts}/shop?ca_cert=/etc/ca.crt"
    with Celery(broker=url, backend=url, set_as_current=False) as app, app.connection() as connection:
        assert connection.clone().as_uri(include_password=True) == app.backend.as_uri(include_password=True) == url
        shown = [connection.as_uri(), app.backend.as_uri(), connection.info()["hostname"], app.bugreport()]
    assert not [text for text in shown if "cret@" in text]


@pytest.mark.slow
def test_client_package_does_not_load_the_server(tmp_path):
    program = (
        "import sys, kombu, kvclient.celery\n"
        f"try: kombu.Connection('kvstore://{tmp_path}').connect()\n"
        "except ValueError as error: print(error, 'kvstore' in sys.modules)"
    )
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert output.endswith("import kvstore.celery instead of kvclient.celery False\n")
