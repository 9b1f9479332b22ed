name: Test
on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:
permissions:
  contents: read
jobs:
  test: # needs neither root nor external programs
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "3.11", cache: pip, cache-dependency-path: requirements.lock }
      - run: make test
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: # the tests install Debian's packages, and act as other users
      image: python:3.11-bookworm
      options: --privileged --init --volume /tmp
    steps:
      - uses: actions/checkout@v4
      - run: apt-get update && git config --global --add safe.directory "$PWD"
      - run: .ci/run
