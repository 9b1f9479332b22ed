name: Slow and soak tests
on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container: # the tests install Debian's packages, mount file systems and create network namespaces
      image: python:3.11-bookworm
      options: --privileged --init --volume /tmp
    strategy:
      fail-fast: false
      matrix:
        targets:
          - tools setup-fuzz setup-docs test-slow ARGS=--fail-on-skip
          - test-versions
          - tools tools-containers setup-fuzz test-soak ARGS=--fail-on-skip
          - sim
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with: { micromamba-binary-path: /usr/local/bin/micromamba, init-shell: none }
      - run: apt-get update
      - run: make ${{ matrix.targets }}
