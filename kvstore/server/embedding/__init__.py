"""The node's side of an embedded store: its lifetime and local reads. The application's side is `kvstore.embedded`."""
