name: Bug report
description: Report behavior that differs from the documentation
body:
  - type: markdown
    attributes:
      value: |
        If two clients held the same lock, or a password was exposed, please report
        the problem privately as described in SECURITY.md.
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
      description: Include a minimal example if you can. Remove any passwords and lock values.
    validations: {required: true}
  - type: textarea
    id: log
    attributes:
      label: Output of the `redlock` logger at INFO level
      render: text
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: "`redlock --version`, `python -VV`, the servers' `INFO server` output, and your operating system"
    validations: {required: true}
  - type: dropdown
    id: drop-in
    attributes:
      label: Does this work correctly in redlock-py 1.0.8?
      options: [Not sure, "Yes", "No", redlock-py has no equivalent feature]
    validations: {required: true}
