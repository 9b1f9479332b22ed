"""A node's settings. `server_config` lists them all; the other modules declare and parse them."""
