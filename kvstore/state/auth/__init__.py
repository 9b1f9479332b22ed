"""Users, roles and tokens, and what each request needs to be allowed. Start with `access_control`."""
