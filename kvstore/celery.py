"""Celery's broker and result backend as in `kvclient.celery`, and also on an embedded store. The import registers them.

import kvstore.celery

app = Celery(broker="kvstore:///var/lib/app", backend="kvstore:///var/lib/app")
"""

import kvclient.celery
from celery.app.backends import BACKEND_ALIASES
from kombu.transport import TRANSPORT_ALIASES
from kvclient.celery import MessageRejected

from kvstore import embedded

__all__ = ["Backend", "MessageRejected", "Transport"]


class Transport(kvclient.celery.Transport):
    """The broker, for which a URL without hosts is a directory for `kvstore.open`."""

    open_directory = embedded.open


class Backend(kvclient.celery.Backend):
    """The result backend, for which a URL without hosts is a directory for `kvstore.open`."""

    open_directory = embedded.open


TRANSPORT_ALIASES["kvstore"] = f"{__name__}:Transport"
BACKEND_ALIASES["kvstore"] = f"{__name__}:Backend"
