"""A service whose copies share their settings, find each other and elect a leader. Each copy prints what it knows.

    kv-cluster up
    python examples/service.py a 10.0.0.1:8080 &
    python examples/service.py b 10.0.0.2:8080 &
    echo '{greeting: Hej, limit: 10}' | kv-client import --format yaml --prefix shop/config/
    kv-client put shop/config/limit 1O    # a typo: the limit stays 10
    kill %1                               # b takes over

Only the campaign for leadership needs a retry loop. The settings, the group membership, and the watches of the
group and the leader recover by themselves after an outage, a compaction or a restore.
"""

import argparse
import asyncio
import signal
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from kvclient import AsyncClient, ClientClosed, KvError

TTL_S = 5


@dataclass(frozen=True)
class Settings:
    greeting: str
    limit: int


def parse_settings(keys: dict[str, str]) -> Settings:
    """Convert the settings from plain text, as `kv-client import` and `kv-client put` write them."""
    return Settings(keys.get("greeting", "Hello"), int(keys.get("limit", "7")))


class Service:
    """One copy of the service. `peers` maps the name of every copy to its address. `leader` is the leader's name."""

    def __init__(self, client: AsyncClient[Any], name: str, address: str) -> None:
        self.name = name
        self.address = address
        self.peers: dict[str, str] = {}
        self.leader: str | None = None
        self.is_leading = False
        shop = client.namespace("shop/", values="text")
        self.settings = shop.live("config/", parse_settings, allow_empty=True)  # every setting has a default
        self._group = shop.group("copies", TTL_S)
        self._election = shop.election("leader", TTL_S)

    async def run(self) -> None:
        """Run until cancelled."""
        async with self.settings, self._group.join(self.address, member_id=self.name), asyncio.TaskGroup() as group:
            for job in (self._follow_peers, self._follow_leader, self._campaign, self._report):
                group.create_task(job())

    async def _follow_peers(self) -> None:
        async for peers in self._group.watch():
            self.peers = peers

    async def _follow_leader(self) -> None:
        async for leader in self._election.observe():
            self.leader = None if leader is None else leader.value

    async def _campaign(self) -> None:
        while True:
            try:
                async with self._election.campaign(self.name):
                    await self._lead()
            except ClientClosed:
                raise
            except KvError as error:
                print(f"{self.name}: campaigning again after: {error}", flush=True)
                await asyncio.sleep(1)

    async def _lead(self) -> None:
        """Do the work that only one copy may do. This coroutine is cancelled when the leadership is lost."""
        self.is_leading = True
        try:
            await asyncio.Event().wait()
        finally:
            self.is_leading = False

    async def _report(self) -> None:
        previous = ""
        while True:
            state = f"{self.name}: {self.settings.value}, leader {self.leader}, copies {self.peers}"
            if state != previous:
                print(state, flush=True)
            previous = state
            await asyncio.sleep(0.5)


async def main(name: str, address: str) -> None:
    async with AsyncClient() as client:
        running = asyncio.create_task(Service(client, name, address).run())
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, running.cancel)
        with suppress(asyncio.CancelledError):
            await running


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("name")
    parser.add_argument("address")
    asyncio.run(main(**vars(parser.parse_args())))
