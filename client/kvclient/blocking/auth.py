"""`Auth`, the blocking twin of `AsyncAuth`."""

from kvclient.api.auth import AsyncAuth
from kvclient.blocking._base import Blocking
from kvclient.model.arguments import Duration
from kvclient.model.keys import Text
from kvclient.model.permissions import Access, AuthStatus, Permission


class Auth(Blocking[AsyncAuth]):
    """User and role administration, available as `Client.auth`.

        client.auth.add_role("shop")
        client.auth.grant_permission("shop", "readwrite", "shop/", prefix=True)
        client.auth.add_user("web", "secret")
        client.auth.grant_role("web", "shop")

    Once authentication is enabled, these methods need the role "root", and otherwise raise `PermissionDenied`. As an
    exception, any user may list their own roles, and the permissions of those roles. Timeouts and other errors are as
    for `Client`.
    """

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    def enable(self, *, timeout: Duration | None = None) -> None:
        """Turn authentication on, so that clients must log in.

        Raises:
            FailedPrecondition: If the user "root" does not exist or lacks the role "root".
        """
        self._run(self._inner.enable(timeout=timeout))

    def disable(self, *, timeout: Duration | None = None) -> None:
        """Stop requiring authentication. Users and roles are kept."""
        self._run(self._inner.disable(timeout=timeout))

    def status(self, *, timeout: Duration | None = None) -> AuthStatus:
        """Return whether authentication is enabled, and the auth revision."""
        return self._run(self._inner.status(timeout=timeout))

    def add_user(self, user: str, password: str | None, *, timeout: Duration | None = None) -> None:
        """Create a user without roles.

        Args:
            password: The password, or None if only a client certificate may identify the user.

        Raises:
            FailedPrecondition: If the user exists.
        """
        self._run(self._inner.add_user(user, password, timeout=timeout))

    def delete_user(self, user: str, *, timeout: Duration | None = None) -> None:
        """Delete a user, which also invalidates the user's tokens.

        Raises:
            FailedPrecondition: If there is no such user.
        """
        self._run(self._inner.delete_user(user, timeout=timeout))

    def change_password(self, user: str, password: str, *, timeout: Duration | None = None) -> None:
        """Set a user's password. Clients that were created with the old password lose access.

        Raises:
            FailedPrecondition: If there is no such user.
        """
        self._run(self._inner.change_password(user, password, timeout=timeout))

    def users(self, *, timeout: Duration | None = None) -> tuple[str, ...]:
        """List all users."""
        return self._run(self._inner.users(timeout=timeout))

    def user_roles(self, user: str, *, timeout: Duration | None = None) -> tuple[str, ...]:
        """List a user's roles.

        Raises:
            FailedPrecondition: If there is no such user.
        """
        return self._run(self._inner.user_roles(user, timeout=timeout))

    def grant_role(self, user: str, role: str, *, timeout: Duration | None = None) -> None:
        """Give a role to a user. The built-in role "root" may do everything.

        Raises:
            FailedPrecondition: If there is no such user or role.
        """
        self._run(self._inner.grant_role(user, role, timeout=timeout))

    def revoke_role(self, user: str, role: str, *, timeout: Duration | None = None) -> None:
        """Take a role from a user.

        Raises:
            FailedPrecondition: If the user does not exist or lacks the role.
        """
        self._run(self._inner.revoke_role(user, role, timeout=timeout))

    def add_role(self, role: str, *, timeout: Duration | None = None) -> None:
        """Create a role without permissions.

        Raises:
            FailedPrecondition: If the role exists.
        """
        self._run(self._inner.add_role(role, timeout=timeout))

    def delete_role(self, role: str, *, timeout: Duration | None = None) -> None:
        """Delete a role and take it from all users.

        Raises:
            FailedPrecondition: If there is no such role.
        """
        self._run(self._inner.delete_role(role, timeout=timeout))

    def roles(self, *, timeout: Duration | None = None) -> tuple[str, ...]:
        """List all roles."""
        return self._run(self._inner.roles(timeout=timeout))

    def role_permissions(self, role: str, *, timeout: Duration | None = None) -> tuple[Permission, ...]:
        """List a role's permissions.

        Raises:
            FailedPrecondition: If there is no such role.
        """
        return self._run(self._inner.role_permissions(role, timeout=timeout))

    def grant_permission(
        self,
        role: str,
        access: Access,
        key: Text,
        *,
        prefix: bool = False,
        range_end: Text = b"",
        timeout: Duration | None = None,
    ) -> None:
        """Give a role access to keys. This replaces any permission that it has for exactly the same key or range.

        Args:
            key: The key, the prefix, or the start of the range.
            prefix: Cover all keys that start with `key`.
            range_end: Cover the keys in [key, range_end). A single zero byte means no upper bound.

        Raises:
            ValueError: If `access` is invalid, or both `prefix` and `range_end` are given.
        """
        self._run(self._inner.grant_permission(role, access, key, prefix=prefix, range_end=range_end, timeout=timeout))

    def revoke_permission(
        self, role: str, key: Text, *, prefix: bool = False, range_end: Text = b"", timeout: Duration | None = None
    ) -> None:
        """Remove a permission from a role. Specify the keys exactly as they were passed to `grant_permission`.

        Args:
            key: The key, the prefix or the start of the range.
            prefix: Whether `key` was granted as a prefix.
            range_end: The exclusive end of the granted range.

        Raises:
            FailedPrecondition: If the role does not exist or lacks the permission.
        """
        self._run(self._inner.revoke_permission(role, key, prefix=prefix, range_end=range_end, timeout=timeout))
