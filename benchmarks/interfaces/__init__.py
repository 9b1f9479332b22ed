"""The jobs of the suite `interfaces`, and a client for each interface through which they run.

`jobs` defines each job once, for any `StoreClient`. `grpc_api`, `json_api` and `libraries` implement that class. The
command-line programs have jobs of their own, in `shell`.
"""
