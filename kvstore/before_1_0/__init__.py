"""Everything that serves only the data of builds before 1.0. Nothing here is needed for what 1.0 itself writes.

checksums      verifies rows whose checksums depended on the version of Python, with the tables in `printable`
formats        recognizes the databases that no release reads
increments     stops a restore inside a command with several increments
queue_steps    finds the operations of the former job queue, which no release can apply
settings       names the kept settings that an embedded store ignores
"""
