name: Feature request
description: Suggest a feature or an improvement
body:
  - type: textarea
    id: what
    attributes:
      label: What are you trying to do?
      description: Describe your use case rather than a specific API.
    validations: {required: true}
  - type: textarea
    id: now
    attributes:
      label: What is your current workaround?
