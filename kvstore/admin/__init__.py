"""The operations behind `kv-admin`: verify, inspect, restore and rebuild data directories."""
