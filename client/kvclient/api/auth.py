"""Users, roles and permissions through etcd's Auth service. A user has roles, and a role has access to key ranges."""

from typing import Any

from google.protobuf.message import Message
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS, message_classes

from kvclient._connection.calls import Call
from kvclient._connection.manager import ConnectionManager
from kvclient.model.arguments import Duration
from kvclient.model.keys import Text
from kvclient.model.permissions import ACCESS_TYPES, Access, AuthStatus, Permission, permission_range


class AsyncAuth:
    """The asyncio version of `Auth`, available as `AsyncClient.auth`."""

    def __init__(self, connections: ConnectionManager) -> None:
        self._connections = connections

    async def enable(self, *, timeout: Duration | None = None) -> None:
        """Turn authentication on, so that clients must log in.

        Raises:
            FailedPrecondition: If the user "root" does not exist or lacks the role "root".
        """
        await self._call("AuthEnable", rpc.AuthEnableRequest(), timeout)

    async def disable(self, *, timeout: Duration | None = None) -> None:
        """Stop requiring authentication. Users and roles are kept."""
        await self._call("AuthDisable", rpc.AuthDisableRequest(), timeout)

    async def status(self, *, timeout: Duration | None = None) -> AuthStatus:
        """Return whether authentication is enabled, and the auth revision."""
        response = await self._call("AuthStatus", rpc.AuthStatusRequest(), timeout, is_read=True)
        return AuthStatus(response.enabled, response.authRevision)

    async def add_user(self, user: str, password: str | None, *, timeout: Duration | None = None) -> None:
        """Create a user without roles.

        Args:
            password: The password, or None if only a client certificate may identify the user.

        Raises:
            FailedPrecondition: If the user exists.
        """
        options = rpc.UserAddOptions(no_password=password is None)
        await self._call("UserAdd", rpc.AuthUserAddRequest(name=user, password=password, options=options), timeout)

    async def delete_user(self, user: str, *, timeout: Duration | None = None) -> None:
        """Delete a user, which also invalidates the user's tokens.

        Raises:
            FailedPrecondition: If there is no such user.
        """
        await self._call("UserDelete", rpc.AuthUserDeleteRequest(name=user), timeout)

    async def change_password(self, user: str, password: str, *, timeout: Duration | None = None) -> None:
        """Set a user's password. Clients that were created with the old password lose access.

        Raises:
            FailedPrecondition: If there is no such user.
        """
        await self._call("UserChangePassword", rpc.AuthUserChangePasswordRequest(name=user, password=password), timeout)

    async def users(self, *, timeout: Duration | None = None) -> tuple[str, ...]:
        """List all users."""
        response = await self._call("UserList", rpc.AuthUserListRequest(), timeout, is_read=True)
        return tuple(response.users)

    async def user_roles(self, user: str, *, timeout: Duration | None = None) -> tuple[str, ...]:
        """List a user's roles.

        Raises:
            FailedPrecondition: If there is no such user.
        """
        response = await self._call("UserGet", rpc.AuthUserGetRequest(name=user), timeout, is_read=True)
        return tuple(response.roles)

    async def grant_role(self, user: str, role: str, *, timeout: Duration | None = None) -> None:
        """Give a role to a user. The built-in role "root" may do everything.

        Raises:
            FailedPrecondition: If there is no such user or role.
        """
        await self._call("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=user, role=role), timeout)

    async def revoke_role(self, user: str, role: str, *, timeout: Duration | None = None) -> None:
        """Take a role from a user.

        Raises:
            FailedPrecondition: If the user does not exist or lacks the role.
        """
        await self._call("UserRevokeRole", rpc.AuthUserRevokeRoleRequest(name=user, role=role), timeout)

    async def add_role(self, role: str, *, timeout: Duration | None = None) -> None:
        """Create a role without permissions.

        Raises:
            FailedPrecondition: If the role exists.
        """
        await self._call("RoleAdd", rpc.AuthRoleAddRequest(name=role), timeout)

    async def delete_role(self, role: str, *, timeout: Duration | None = None) -> None:
        """Delete a role and take it from all users.

        Raises:
            FailedPrecondition: If there is no such role.
        """
        await self._call("RoleDelete", rpc.AuthRoleDeleteRequest(role=role), timeout)

    async def roles(self, *, timeout: Duration | None = None) -> tuple[str, ...]:
        """List all roles."""
        response = await self._call("RoleList", rpc.AuthRoleListRequest(), timeout, is_read=True)
        return tuple(response.roles)

    async def role_permissions(self, role: str, *, timeout: Duration | None = None) -> tuple[Permission, ...]:
        """List a role's permissions.

        Raises:
            FailedPrecondition: If there is no such role.
        """
        response = await self._call("RoleGet", rpc.AuthRoleGetRequest(role=role), timeout, is_read=True)
        return tuple(Permission(ACCESS_TYPES[perm.permType], perm.key, perm.range_end) for perm in response.perm)

    async def grant_permission(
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
        if access not in ACCESS_TYPES:
            raise ValueError(f"access must be one of {ACCESS_TYPES}, not {access!r}")
        start, end = permission_range(key, range_end, prefix=prefix)
        perm = rpc.Permission(permType=access.upper(), key=start, range_end=end)
        await self._call("RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest(name=role, perm=perm), timeout)

    async def revoke_permission(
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
        start, end = permission_range(key, range_end, prefix=prefix)
        request = rpc.AuthRoleRevokePermissionRequest(role=role, key=start, range_end=end)
        await self._call("RoleRevokePermission", request, timeout)

    async def _call(self, name: str, request: Message, timeout: Duration | None, *, is_read: bool = False) -> Any:
        """Call the Auth method `name`, and return its protobuf response."""
        _, response_class = message_classes(f"Auth/{name}")
        call = Call(PATHS[f"Auth/{name}"], request, response_class, lambda response: response, is_read=is_read)
        return await self._connections.run_unary(call, timeout)
