"""The client side of the services beyond reads and writes: leases, watches, history, members, users, maintenance."""

from typing import TYPE_CHECKING

from kvclient._submodules import import_on_first_use

if TYPE_CHECKING:
    from kvclient.api import auth as auth
    from kvclient.api import changes as changes
    from kvclient.api import cluster as cluster
    from kvclient.api import copy as copy
    from kvclient.api import history as history
    from kvclient.api import lease as lease
    from kvclient.api import maintenance as maintenance
    from kvclient.api import plan as plan
    from kvclient.api import quotas as quotas
    from kvclient.api import reads as reads
    from kvclient.api import renewal as renewal
    from kvclient.api import watch as watch
else:
    __getattr__ = import_on_first_use(__name__)
