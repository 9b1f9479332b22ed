"""The blocking classes. Each passes its calls to its asyncio *twin*, such as `AsyncLock` for `Lock`.

Add a public method, or edit its signature or its docstring, only in the twin, and then run `make blocking`.
"""

from typing import TYPE_CHECKING

from kvclient._submodules import import_on_first_use

if TYPE_CHECKING:
    from kvclient.blocking import api as api
    from kvclient.blocking import auth as auth
    from kvclient.blocking import cluster as cluster
    from kvclient.blocking import maintenance as maintenance
    from kvclient.blocking import quotas as quotas
    from kvclient.blocking import recipes as recipes
else:
    __getattr__ = import_on_first_use(__name__)
