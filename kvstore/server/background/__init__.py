"""The tasks that run beside the node loop. `tasks` lists them all."""
