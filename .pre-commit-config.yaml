# Quick checks before each commit; .ci/run is the complete check. Local hooks run through make, so that tool versions
# are pinned only in pyproject.toml. Set up once: pip install pre-commit && pre-commit install
fail_fast: true
exclude: ^(proto/gen/|launcher/observe/page/plotly-)
repos:
  - repo: https://github.com/pre-commit/pre-commit-hooks
    rev: v6.0.0
    hooks:
      - id: check-added-large-files
        args: [--maxkb=256]
      - id: check-merge-conflict
      - id: check-toml
      - id: check-yaml
      - id: end-of-file-fixer
      - id: mixed-line-ending
        args: [--fix=lf]
      - id: trailing-whitespace
  - repo: local
    hooks:
      - id: check
        name: lint, formatting, generated code (make check)
        entry: make check
        language: system
        pass_filenames: false
        types_or: [python, pyi, proto, toml]
