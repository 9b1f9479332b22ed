# Format on commit. The hooks are local, so they use the same ruff as `make lint` and need no network.
# Installed by `make setup`.
default_install_hook_types: [pre-commit]
repos:
  - repo: local
    hooks:
      - id: ruff-fix
        name: apply lint fixes
        entry: .venv/bin/ruff check --fix --exit-non-zero-on-fix --force-exclude
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
