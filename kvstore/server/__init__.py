"""The running node. `server` starts and stops its components; `node` drives the replica on the event loop."""
