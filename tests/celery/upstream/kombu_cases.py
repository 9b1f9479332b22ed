"""Applies every class of kombu's integration tests that is meant for any transport."""

import os
from uuid import uuid4

import kombu
import pytest
from t.integration import common

DEAD_URL = "kvstore://127.0.0.1:1"


@pytest.fixture
def connection():
    with kombu.Connection(f"{os.environ['TEST_BROKER']}/{uuid4().hex}") as connection:
        yield connection


@pytest.fixture
def invalid_connection():
    return kombu.Connection(DEAD_URL, connect_timeout=1)


@pytest.fixture
def failover_connection():
    live_url = os.environ["TEST_BROKER"].partition(",")[0]
    return kombu.Connection(f"{DEAD_URL};{live_url}/{uuid4().hex}", connect_timeout=2)


for name, base in vars(common).items():
    if name.startswith(("Base", "Basic")):
        globals()[f"test_{name}"] = type(f"test_{name}", (base,), {})
