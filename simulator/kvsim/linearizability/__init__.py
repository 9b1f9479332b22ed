"""Linearizability checking for client histories, recorded in the simulator or against real processes.

Record a `History` with a `Recorder` and pass it to `check`, which compares the responses with those of `Model`, a
sequential reference model that shares no code with the store.
"""
