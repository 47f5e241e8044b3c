name: GPU report
description: Tell us how llm-node runs on your GPU. Reports without any problem help too.
title: "GPU report: "
body:
  - type: markdown
    attributes:
      value: |
        Close other programs that use the GPU, and run `llm-node doctor --report`. It can take ten minutes.
        It measures the error and the speed of each precision. The report has no names, addresses or paths.
        On Colab or Kaggle, the notebook docs/examples/fine_tune.ipynb runs it for you.
  - type: textarea
    id: report
    attributes:
      label: The output of `llm-node doctor --report`
      render: text
    validations:
      required: true
  - type: dropdown
    id: system
    attributes:
      label: Where did it run?
      options: [Linux, Windows with WSL, macOS, Colab, Kaggle, Elsewhere]
    validations:
      required: true
  - type: textarea
    id: training
    attributes:
      label: If you have also trained, your command and its output
      description: Remove the invitation link (`llmnode1…`). Say how long it took, and how much VRAM was used.
      render: text
