name: Bug
description: Holdfast does not do what the manual says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Do not report a vulnerability here; see SECURITY.md. Remove passwords, tokens and private data from what you paste.
  - type: textarea
    id: problem
    attributes:
      label: Problem
      description: The commands that you ran, their output, and what you expected.
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: The output of `holdfast --version`, how you installed it, and the versions of PostgreSQL, etcd, the system and the client driver.
    validations:
      required: true
  - type: textarea
    id: state
    attributes:
      label: State of the cluster
      description: The output of `holdfast status` and `holdfast check`, and the logs from that time.
      render: text
