name: Feature request
description: A task is impossible or needlessly hard.
labels: [enhancement]
body:
  - type: textarea
    id: task
    attributes:
      label: Task
      description: What you need to do, and how you do it today.
    validations:
      required: true
  - type: textarea
    id: proposal
    attributes:
      label: Proposal
      description: The command or behavior that would help.
