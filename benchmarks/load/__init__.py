"""Load generation, through Python client libraries (`generator`) or with unary RPCs from C (`h2load`)."""
