"""What a command may cost: its size, how much it reads and returns, and its share of the storage quota."""
