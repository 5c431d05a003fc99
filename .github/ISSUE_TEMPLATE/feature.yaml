name: Feature
description: Pullonce cannot do something that you need.
labels: [enhancement]
body:
  - type: textarea
    attributes:
      label: What do you want to do?
      description: Describe the task, and how you do it today.
    validations: {required: true}
  - type: input
    attributes:
      label: Your farm
      description: The number of hosts, their container engine, and your registries.
