"""Authentication for the client API. The replicated users, roles and permissions are in `kvstore.state.auth`."""
