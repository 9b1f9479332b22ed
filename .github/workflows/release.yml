# Builds everything that a release consists of and attaches it to the run. It publishes nothing.
name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  test:
    uses: ./.github/workflows/test.yml
  release-check:
    uses: ./.github/workflows/scheduled.yml
    with: { minutes: 90 }
  build:
    needs: [test, release-check]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "3.11" }
      - uses: azure/setup-helm@v4
      - run: make dist chart image docs
      - name: Check that the tag names the version that was built
        run: ls dist/*-"${GITHUB_REF_NAME#v}".tar.gz "dist/kvstore-${GITHUB_REF_NAME#v}.tgz"
      - run: docker save --output dist/kvstore-image.tar kvstore
      - uses: actions/upload-artifact@v4
        with:
          name: kvstore-${{ github.ref_name }}
          path: |
            dist
            build/site
