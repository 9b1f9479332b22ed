"""Parses the command line: finds the command and the credentials, and suggests a replacement for an unknown command."""
