"""Snapshots of the state database: `create` makes them for peers and backups, `install` receives them."""
