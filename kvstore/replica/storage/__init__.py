"""What is kept, and for how long: the log, the history of the keys, and a state that is found to be corrupt."""
