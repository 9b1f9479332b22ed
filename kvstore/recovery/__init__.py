"""From the files on disk to a replica that may vote and serve, and the checks that those files are intact."""
