name: Something is wrong
description: It does other than it says
body:
  - type: markdown
    attributes:
      value: |
        Two clients that hold one lock, or a password that shows: please report that
        privately, as SECURITY.md describes.
  - type: textarea
    id: what
    attributes:
      label: What happens, and what should?
      description: With a few lines that show it, if you can. No passwords, and no keys of locks.
    validations: {required: true}
  - type: textarea
    id: log
    attributes:
      label: What the logger `redlock` says, at level INFO
      render: text
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: "`redlock --version`, `python -VV`, the servers' `INFO server`, the operating system"
    validations: {required: true}
  - type: dropdown
    id: drop-in
    attributes:
      label: Does redlock-py 1.0.8 do it right?
      options: [I do not know, "Yes", "No", redlock-py has nothing like it]
    validations: {required: true}
