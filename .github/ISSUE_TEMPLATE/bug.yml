name: Bug report
description: Something fails, or behaves differently from the documentation or from etcd.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Report vulnerabilities privately, as SECURITY.md describes. Remove passwords, keys and values from what you paste.
  - type: textarea
    attributes:
      label: What happened, and what did you expect?
    validations: { required: true }
  - type: textarea
    attributes:
      label: Steps to reproduce
      description: Commands or a short program. For a simulator failure, the seed and the commit are enough.
    validations: { required: true }
  - type: textarea
    attributes:
      label: Versions and deployment
      description: >-
        The output of `kv-server --version`, the Python version, the client library, and the nodes' flags. For a running
        cluster, attach the file from `kv-admin doctor --bundle report.json`, which has no keys, values or secrets.
    validations: { required: true }
  - type: textarea
    attributes:
      label: Logs
      description: From every node, starting shortly before the problem.
      render: text
