"""Builds the client in a checkout without symbolic links, as on Windows, where git writes each as a small text file."""

import shutil
from pathlib import Path

from setuptools import setup

protos, license_file = Path("protos"), Path("LICENSE")
placeholders = {path: path.read_bytes() for path in (protos, license_file)} if protos.is_file() else {}
try:
    if placeholders:
        protos.unlink()
        shutil.copytree("../protos", protos)
        shutil.copyfile("../LICENSE", license_file)
    setup()
finally:
    if placeholders:  # leave the checkout as it was, so that a later build does not find stale copies
        shutil.rmtree(protos, ignore_errors=True)
        for path, content in placeholders.items():
            path.write_bytes(content)
