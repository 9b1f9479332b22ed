"""Files that earlier releases wrote, which every later release must read."""
