# The documentation site: `make docs`. mkdocs_hooks.py gives it the layout of the repository.
site_name: llm-node
site_description: Volunteers train one language model together over the internet.
docs_dir: ../docs
site_dir: ../build/site
exclude_docs: |
  log.md
  templates/
hooks: [mkdocs_hooks.py]
watch: [../README.md, ../SECURITY.md, ../CHANGELOG.md, ../CONTRIBUTING.md, ../llm_node/api]

nav:
  - Home: README.md
  - How it works: docs/overview.md
  - docs/limits.md
  - All pages: docs/index.md
  - Volunteer:
      - Install: docs/install.md
      - docs/volunteering.md
      - docs/always-on.md
      - docs/clusters.md
      - docs/privacy.md
      - docs/troubleshooting.md
  - Organiser:
      - Fine-tuning: docs/fine-tuning.md
      - docs/large-models.md
      - docs/organising.md
      - docs/models.md
      - docs/data.md
      - docs/mirrors.md
      - docs/network.md
      - docs/status-page.md
      - docs/pipeline.md
      - SECURITY.md
  - Researcher:
      - docs/methods.md
      - docs/library.md
      - docs/examples/README.md
      - docs/benchmarks.md
  - Reference:
      - docs/commands.md
      - docs/api.md
      - CHANGELOG.md
  - Contributor:
      - docs/architecture.md
      - docs/choice.md
      - CONTRIBUTING.md
      - docs/rules.md
      - docs/testing.md
      - docs/recipes.md
      - docs/releasing.md
      - docs/decisions.md
      - docs/protocol.md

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
  - mkdocstrings:
      handlers:
        python:
          paths: [..]
          options:
            filters: ["!^_"]
            members_order: source
            merge_init_into_class: true
            show_bases: false
            show_root_heading: true
            show_source: false
