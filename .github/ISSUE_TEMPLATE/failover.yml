name: Failover or lost data
description: A failover was missing, slow or unnecessary, or an acknowledged commit is missing.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        During an outage, begin with `holdfast check`, which names the runbook. Keep the former primary's data directory and its captures,
        but do not attach them, because they contain your data. Events and logs can contain statements and addresses.
  - type: textarea
    id: sequence
    attributes:
      label: Sequence of events
      description: What failed, what the clients saw, and what you did, with times.
    validations:
      required: true
  - type: textarea
    id: cluster
    attributes:
      label: Cluster
      description: The output of `holdfast --version`, `holdfast status` and `holdfast config policy show`.
      render: text
    validations:
      required: true
  - type: textarea
    id: events
    attributes:
      label: Events and logs
      description: The output of `holdfast incident events`, and the log of every agent from that time.
      render: text
