"""Creates, lists and deletes many ConfigMaps through a real apiserver, for tests and benchmarks."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any, Final

from benchmarks.kubernetes.control_plane import ControlPlane

CLIENTS: Final = 8
PAGE_SIZE: Final = 500  # as in kubectl


class ConfigMaps:
    """The ConfigMaps of one namespace. The constructor creates the namespace."""

    def __init__(self, plane: ControlPlane, namespace: str) -> None:
        plane.request("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        self.path = f"/api/v1/namespaces/{namespace}/configmaps"
        self._plane = plane

    def create(self, numbers: range) -> None:
        """Create an object of about 2 kB for each number, over `CLIENTS` connections."""

        def create_share(offset: int) -> None:
            with closing(self._plane.connect()) as connection:
                for number in numbers[offset::CLIENTS]:
                    body = {"metadata": {"name": f"c{number:04}"}, "data": {"text": f"{number:2000}"}}
                    self._plane.send(connection, "POST", self.path, body).read()

        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(create_share, range(CLIENTS)))

    def read_page(self, after: Any = None) -> Any:
        """Return the first page of a list, or the one that follows the page `after`."""
        token = after["metadata"]["continue"] if after else ""
        return self._plane.request("GET", f"{self.path}?limit={PAGE_SIZE}&continue={token}")

    def read_all(self, first_page: Any = None) -> list[Any]:
        """List the objects in pages, from the start or from a page that was read earlier."""
        pages = [first_page or self.read_page()]
        while pages[-1]["metadata"].get("continue"):
            pages.append(self.read_page(pages[-1]))
        return [item for page in pages for item in page["items"]]

    @contextmanager
    def list_and_watch(self) -> Iterator[tuple[list[Any], Iterator[Any]]]:
        """Open a streaming list. Yield the existing objects and an iterator over later events."""
        query = "watch=1&sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan"
        with closing(self._plane.connect()) as connection:
            events, existing = map(json.loads, self._plane.send(connection, "GET", f"{self.path}?{query}")), []
            while (event := next(events))["type"] == "ADDED":
                existing.append(event["object"])
            assert "k8s.io/initial-events-end" in event["object"]["metadata"].get("annotations", ()), event
            yield existing, (event for event in events if event["type"] != "BOOKMARK")

    def delete_all(self) -> None:
        """Delete the collection, as the namespace controller does. The apiserver deletes one object at a time."""
        self._plane.request("DELETE", self.path)


def resource_versions(objects: list[Any]) -> dict[str, str]:
    """Return the `resourceVersion` of each object by name."""
    return {item["metadata"]["name"]: item["metadata"]["resourceVersion"] for item in objects}
