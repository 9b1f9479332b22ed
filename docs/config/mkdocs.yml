# Build with `make docs`. Paths are relative to this file.
site_name: kvstore
site_description: A replicated key-value store on Multi-Paxos with the etcd v3 API
docs_dir: ..
site_dir: ../../build/site
exclude_docs: /config/
use_directory_urls: false # links also work without a web server
hooks: [hooks.py]

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  features: [navigation.tabs, navigation.sections, navigation.footer, content.code.copy]

markdown_extensions:
  - attr_list
  - toc: { permalink: true }
  - pymdownx.highlight
  - pymdownx.superfences

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [../.., ../../client, ../../protos]
          options:
            preload_modules: [kvproto]
            filters: ["!^_"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true
            docstring_section_style: list

nav:
  - Home: index.md
  - Getting started: getting-started.md
  - Guides:
      - Build an application:
          - guides/first-service.md
          - guides/keys.md
          - guides/configuration.md
          - guides/client.md
          - guides/watches.md
          - guides/locks.md
          - guides/recipes.md
          - guides/embedding.md
          - guides/undo.md
          - guides/testing-applications.md
          - guides/etcd-tools.md
          - guides/paxos-library.md
      - Deploy:
          - guides/kubernetes.md
          - guides/systemd.md
          - guides/docker.md
          - guides/migrate-from-etcd.md
          - guides/security.md
          - guides/access-control.md
      - Operate:
          - guides/monitoring.md
          - guides/console.md
          - guides/backup.md
          - guides/point-in-time.md
          - guides/membership.md
          - guides/upgrade.md
          - guides/maintenance.md
      - Recover:
          - guides/troubleshooting.md
          - guides/runbook.md
          - guides/quorum-loss.md
          - guides/last-copy.md
  - Reference:
      - Python API:
          - reference/python/index.md
          - reference/python/blocking.md
          - reference/python/asyncio.md
          - reference/python/embedded.md
          - reference/python/types.md
          - reference/python/errors.md
          - reference/python/testing.md
          - reference/python/paxos.md
      - Commands:
          - kv-server: reference/commands/kv-server.md
          - kv-client: reference/commands/kv-client.md
          - kv-admin: reference/commands/kv-admin.md
          - kv-cluster: reference/commands/kv-cluster.md
          - kv-sim: reference/commands/kv-sim.md
          - kvstore-etcd: reference/commands/kvstore-etcd.md
      - Applications:
          - reference/client.md
          - reference/configuration.md
          - reference/undo.md
          - reference/coordination.md
          - reference/locked-commands.md
      - Server:
          - reference/limits.md
          - reference/stability.md
          - Glossary: reference/glossary.md
          - reference/metrics.md
          - reference/deployment.md
          - reference/security.md
          - reference/backups.md
          - reference/remote-storage.md
          - reference/archive.md
          - reference/etcd-compatibility.md
          - performance.md
  - Known limits: reference/known-limits.md
  - Internals:
      - internals/architecture.md
      - internals/protocol.md
      - internals/storage.md
      - internals/decisions.md
      - internals/dependencies.md
      - internals/testing.md
      - internals/coverage.md
  - Learn Paxos: learn-paxos.md
  - Playground: playground/index.html
