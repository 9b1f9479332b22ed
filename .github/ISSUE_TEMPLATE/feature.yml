name: Feature request
description: Something that you need and cannot do today.
labels: [enhancement]
body:
  - type: textarea
    attributes:
      label: What are you trying to do?
    validations: { required: true }
  - type: textarea
    attributes:
      label: What do you do instead today?
  - type: textarea
    attributes:
      label: Proposal
      description: If etcd or another system has this feature, say what it is called there.
