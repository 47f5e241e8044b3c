# The documentation site: `make docs`. mkdocs_hooks.py gives it the layout of the repository.
site_name: llm-node
site_description: Volunteers train one language model together over the internet.
docs_dir: ../docs
site_dir: ../build/site
exclude_docs: |
  templates/
hooks: [mkdocs_hooks.py]
watch: [../README.md, ../SECURITY.md, ../CHANGELOG.md, ../CONTRIBUTING.md]

nav:
  - Home: README.md
  - All pages: docs/index.md
  - Start:
      - docs/start/install.md
      - docs/start/fine-tuning.md
      - docs/start/pretraining.md
      - docs/start/join.md
      - docs/start/concepts.md
  - Guides:
      - docs/guides/data.md
      - docs/guides/conversations.md
      - docs/guides/held-out.md
      - docs/guides/local-data.md
      - docs/guides/models.md
      - docs/guides/large-models.md
      - docs/guides/pipeline.md
      - docs/guides/organising.md
      - docs/guides/invitations.md
      - docs/guides/many-volunteers.md
      - docs/guides/status-page.md
      - docs/guides/recovery.md
      - docs/guides/network.md
      - docs/guides/mirrors.md
      - docs/guides/evaluation.md
      - docs/guides/objectives.md
      - docs/guides/config.md
      - docs/guides/export.md
      - docs/guides/ollama.md
      - docs/guides/volunteering.md
      - docs/guides/public-peers.md
      - docs/guides/hardware.md
      - docs/guides/always-on.md
      - docs/guides/clusters.md
      - docs/guides/library.md
      - docs/examples/README.md
      - docs/guides/methods.md
      - docs/guides/limits.md
      - docs/guides/privacy.md
      - SECURITY.md
      - docs/guides/troubleshooting.md
  - Reference:
      - docs/reference/commands.md
      - docs/reference/settings.md
      - docs/reference/variables.md
      - docs/reference/api.md
      - docs/reference/reading-data.md
      - docs/reference/home.md
      - docs/reference/plan-files.md
      - docs/reference/benchmarks.md
      - docs/reference/threat-model.md
      - docs/reference/protocol.md
      - CHANGELOG.md
  - Contributors:
      - CONTRIBUTING.md
      - docs/contributors/architecture.md
      - docs/contributors/decisions.md
      - docs/contributors/choice.md
      - docs/contributors/pipeline-internals.md
      - docs/contributors/rules.md
      - docs/contributors/testing.md
      - docs/contributors/recipes.md
      - docs/contributors/releasing.md

validation:  # with --strict, each warning is an error
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # the site loads nothing from other servers
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the same anchors as on GitHub

plugins:
  - search
