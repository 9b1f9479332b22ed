"""The bindings of exchanges, which all connections share through the store."""

import json
from dataclasses import asdict, dataclass

from kvclient import Client
from kvclient.celery.store import key_part


@dataclass(frozen=True, slots=True)
class Binding:
    """Sends some messages of an exchange to a queue. It names the exchange's type, which a sender may not know."""

    exchange: str
    exchange_type: str
    routing_key: str
    pattern: str | None  # the routing key of a topic exchange as a regular expression
    queue: str  # or a mailbox's name

    @property
    def key(self) -> str:
        """The key that stores the binding."""
        return f"bindings/{key_part(self.exchange)}/{key_part(self.queue)}/{key_part(self.routing_key)}"

    def save(self, client: Client[bytes], *, lease_id: int | None = None) -> None:
        """Write the binding, with a lease if it belongs to a mailbox."""
        value = json.dumps(asdict(self)).encode()
        # Every connection declares its queues again, which must work while the store is full.
        if lease_id is not None or (stored := client.get(self.key)) is None or stored.value != value:
            client.put(self.key, value, lease=lease_id)


def read_bindings(client: Client[bytes], exchange: str | None = None) -> dict[Binding, int]:
    """Return the bindings of one exchange or of all, each with the id of its mailbox's lease or 0."""
    rows = client.scan("bindings/" if exchange is None else f"bindings/{key_part(exchange)}/")
    return {Binding(**json.loads(row.value)): row.lease for row in rows}
