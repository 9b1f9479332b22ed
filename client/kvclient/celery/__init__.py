"""A broker and a result backend for Celery. Importing this package registers the schemes `kvstore` and `kvstores`.

    import kvclient.celery

    app = Celery(broker="kvstore://db1,db2,db3", backend="kvstore://db1,db2,db3")

For an embedded store, import `kvstore.celery` instead. Both need the extra `celery`. The keys under the URL's prefix:

    queues/NAME/PRIORITY/...             a job queue for each priority of a kombu queue
    bindings/EXCHANGE/NAME/ROUTING_KEY   where an exchange sends messages; on a lease if that is a mailbox
    mailboxes/NAME                       the latest message to a mailbox, on the same lease
    results/...                          results of tasks and groups
"""

from celery.app.backends import BACKEND_ALIASES
from celery.worker.consumer.mingle import Mingle
from kombu.transport import TRANSPORT_ALIASES

from kvclient.celery.backend import Backend
from kvclient.celery.messages import MessageRejected
from kvclient.celery.transport import Transport

__all__ = ["Backend", "MessageRejected", "Transport"]

for _scheme in ("kvstore", "kvstores"):
    TRANSPORT_ALIASES[_scheme] = f"{__name__}:Transport"
    BACKEND_ALIASES[_scheme] = f"{__name__}:Backend"

# Workers keep revoked ids in memory. Without Mingle a new worker does not ask for them, so restarts lose them.
Mingle.compatible_transports.add(Transport.driver_type)
