name: Bug
description: Something fails, or does not do what the documentation says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Issues are public. Remove invitation links (`llmnode1…`), addresses and private data from what you paste.
        Report a vulnerability privately instead: open the tab "Security", and choose "Report a vulnerability".
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Your command or script, and its output
      render: text
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: The output of `llm-node doctor`
      description: It has the versions and the hardware. If llm-node does not start, say how you installed it.
      render: text
    validations:
      required: true
  - type: input
    id: system
    attributes:
      label: Operating system
      placeholder: Ubuntu 24.04 in WSL on Windows 11
    validations:
      required: true
