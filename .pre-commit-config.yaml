# Install with `make hooks`. The hooks use the tools in .venv, pinned in pyproject.toml, so nothing is downloaded.
repos:
  - repo: local
    hooks:
      - id: rustfmt
        name: cargo fmt
        entry: cargo fmt --check
        language: system
        types: [rust]
        pass_filenames: false
      - id: ruff
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --check --force-exclude
        language: system
        types_or: [python, pyi]
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        types_or: [python, pyi]
        pass_filenames: false
      - id: actions
        name: make lint-actions
        entry: make --silent lint-actions
        language: system
        files: ^\.github/
        pass_filenames: false
      - id: figures
        name: docs/scripts/figures.py
        entry: .venv/bin/python docs/scripts/figures.py
        language: system
        files: ^docs/(scripts/figures\.py|img/)
        pass_filenames: false
