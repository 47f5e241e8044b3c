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
  - How it works: docs/start/concepts.md
  - docs/guides/limits.md
  - All pages: docs/index.md
  - Volunteer:
      - Install: docs/start/install.md
      - docs/guides/volunteering.md
      - docs/guides/always-on.md
      - docs/guides/clusters.md
      - docs/guides/privacy.md
      - docs/guides/troubleshooting.md
  - Organiser:
      - Fine-tuning: docs/start/fine-tuning.md
      - docs/guides/large-models.md
      - docs/guides/organising.md
      - docs/guides/models.md
      - docs/guides/data.md
      - docs/guides/mirrors.md
      - docs/guides/network.md
      - docs/guides/status-page.md
      - docs/guides/pipeline.md
      - SECURITY.md
  - Researcher:
      - docs/guides/methods.md
      - docs/guides/library.md
      - docs/examples/README.md
      - docs/reference/benchmarks.md
  - Reference:
      - docs/reference/commands.md
      - docs/reference/api.md
      - CHANGELOG.md
  - Contributor:
      - docs/contributors/architecture.md
      - docs/contributors/choice.md
      - CONTRIBUTING.md
      - docs/contributors/rules.md
      - docs/contributors/testing.md
      - docs/contributors/recipes.md
      - docs/contributors/releasing.md
      - docs/contributors/decisions.md
      - docs/reference/protocol.md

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
