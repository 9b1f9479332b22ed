"""Reads the command line: finds the command and the credentials, and helps with a wrong command."""
