name: Feature request
description: Something that llm-node should be able to do.
labels: [enhancement]
body:
  - type: textarea
    id: goal
    attributes:
      label: What do you want to do, and what prevents it?
      description: If it matters, name the model, the data, the machines and their uplinks.
    validations:
      required: true
  - type: textarea
    id: proposal
    attributes:
      label: How could it work?
      description: For example, the command that you would like to type. docs/contributors/decisions.md lists alternatives that gain nothing.
