name: Bug
description: A pull fails or is slow, or something differs from the documents.
labels: [bug]
body:
  - type: textarea
    attributes:
      label: What happened?
      description: Give the command, its output, and what you expected.
    validations: {required: true}
  - type: input
    attributes:
      label: Versions
      description: The output of `p2pctl version`, and the container engine with its version.
    validations: {required: true}
  - type: dropdown
    attributes:
      label: How did you install Pullonce?
      options: [Helm chart, Ansible role, .deb, .rpm, Compose, another way]
  - type: textarea
    attributes:
      label: Output of p2pctl doctor and p2pctl status
      description: Remove names and addresses that must stay private. Never paste a token.
      render: text
