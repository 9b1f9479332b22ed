"""Reads what the user typed: the command, its credentials and the text of a transaction."""
