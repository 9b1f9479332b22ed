"""What the state keeps about the applied slots: hashes that replicas compare, and copies of unsynced log records."""
