"""The archiver: copies a cluster's log and periodic backups into an archive (see `kvstore.admin.archive_files`).

- `steps` has the `Archiver`, which runs the other parts. Begin there.
- `ownership` keeps two archivers from writing to one archive.
- `following` copies the cluster's log into segments.
- `encoding` names the files and encrypts them.
- `verification` reads the files back, and reports what they can restore.
- `jobs` takes bases, deletes expired files and runs trial restores.
- `metrics` exports the report.
"""
