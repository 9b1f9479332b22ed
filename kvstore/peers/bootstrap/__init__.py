"""How the initial nodes agree on the identity of their cluster, and how others join it."""
