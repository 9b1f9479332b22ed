"""The data that applications pass and receive: keys, values, durations, transactions and results. No I/O."""
