"""Invariant checkers, which observe a simulated cluster and compare it with their own reference models."""
