# `make site` builds this. hooks.py adds the navigation. There is no repo_url, because the theme would call GitHub's API.
site_name: rxvision
docs_dir: ../../../docs
site_dir: ../../../out/site-docs
strict: true
validation: { omitted_files: warn, unrecognized_links: warn, absolute_links: warn, anchors: warn }
hooks: [hooks.py]
plugins: [search]

theme:
  name: material
  font: false # the default comes from Google
  features: [content.code.copy, navigation.footer, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }

markdown_extensions:
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # GitHub's anchors
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - { name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format "" }
