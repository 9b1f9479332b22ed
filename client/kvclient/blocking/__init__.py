"""The blocking classes. Each passes its calls to its asyncio *twin*, such as `AsyncLock` for `Lock`.

Edit the signature or docstring of a public method only in the twin, and run `make signatures`, which copies it here.
"""
