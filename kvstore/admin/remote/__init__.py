"""The implementations of `kvstore.admin.file_systems.Directory` for S3, web servers, FTP and SFTP.

fsspec's file systems for these protocols do not suit backups. They report some failures of the server as missing files,
and they either wait forever for a stalled transfer or cut off a slow one. So each protocol's own library is used.
"""
