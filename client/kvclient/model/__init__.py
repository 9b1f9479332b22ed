"""The data that applications pass and receive: keys, values, durations, transactions and results. No I/O."""

from typing import TYPE_CHECKING

from kvclient._submodules import import_on_first_use

if TYPE_CHECKING:
    from kvclient.model import changes as changes
    from kvclient.model import moments as moments
    from kvclient.model import reports as reports
else:
    __getattr__ = import_on_first_use(__name__)
