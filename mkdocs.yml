# The manual. `make docs` builds it into build/site, and fails on any broken link, anchor or navigation entry.
site_name: Holdfast
site_description: Fault-tolerant distributed training for PyTorch
site_dir: build/site
use_directory_urls: false  # so that the pages can be opened without a web server

theme:
  name: material
  font: false  # no web fonts: the manual works offline
  features: [content.code.copy, navigation.footer, navigation.sections]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

validation:
  nav: {omitted_files: warn, not_found: warn, absolute_links: warn}
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}

hooks: [docs/hooks.py]
exclude_docs: |
  *.py
  __pycache__/
not_in_nav: |
  adr/

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

plugins:
  - search

nav:
  - Home: index.md
  - Quickstart: quickstart.md
  - Guides:
      - guides/frameworks.md
      - guides/protect.md
      - guides/pipelines.md
      - guides/healthy-job.md
      - guides/trainer.md
      - guides/neighbours.md
      - guides/testing.md
      - guides/multi-host.md
      - guides/gpus.md
      - guides/bad-steps.md
      - guides/checkpoints.md
      - guides/checkpoint-tools.md
      - guides/monitoring.md
  - Reference:
      - reference/api.md
      - reference/cli.md
      - reference/environment.md
      - reference/events.md
      - reference/special-cases.md
      - reference/mapping-files.md
      - reference/checkpoint-format.md
      - reference/torchrun-compatibility.md
      - reference/compatibility.md
      - reference/programs.md
  - troubleshooting.md
  - limitations.md
  - performance.md
  - Design:
      - design/architecture.md
      - design/fault-model.md
      - adr/README.md
      - design/glossary.md
