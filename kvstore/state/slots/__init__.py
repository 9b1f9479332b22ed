"""What the state remembers about the applied slots: hashes that replicas compare, and records that the log lacks."""
