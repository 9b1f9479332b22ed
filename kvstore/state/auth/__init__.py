"""Users, roles and tokens, and the permissions that each request needs. Start with `access_control`."""
