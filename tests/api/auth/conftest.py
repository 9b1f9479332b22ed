import pytest
from argon2 import PasswordHasher

from kvstore.api.auth import passwords


@pytest.fixture
def fast_password_hashing(monkeypatch):
    """Hash with Argon2's lowest cost, for tests with thousands of logins."""
    monkeypatch.setattr(passwords, "_HASHER", PasswordHasher(time_cost=1, memory_cost=8, parallelism=1))
