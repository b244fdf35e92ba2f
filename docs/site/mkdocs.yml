# The manual as a site. Run `build`, which also makes the search index.
site_name: Izar
# hooks.py adds the pages, and takes the navigation from docs/README.md.
docs_dir: assets
hooks: [hooks.py]
plugins: []
use_directory_urls: false

# The usual themes need storage or workers, which the controller's sandbox denies.
theme:
  name: null
  custom_dir: theme
  static_templates: [404.html]

markdown_extensions:
  - sane_lists
  - tables:
      use_align_attribute: true
  - toc:
      anchorlink: true
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.escapeall
  - pymdownx.highlight
  - pymdownx.superfences
  - pymdownx.tasklist:
      clickable_checkbox: true

strict: true
validation:
  absolute_links: warn
  anchors: warn
  unrecognized_links: warn

extra:
  en:
    manual: Izar manual
    contents: Contents
    sections: On this page
    search: Search
    none: No page has all of these words. Try fewer.
    failed: The search index cannot be loaded. Open the manual through a controller or another web server.
    other: 中文
  zh-CN:
    manual: Izar 手册
    contents: 目录
    sections: 本页内容
    search: 搜索
    none: 没有找到相关页面，请减少或更换关键词。
    failed: 无法加载搜索索引。请通过控制器或其他 Web 服务器打开手册。
    other: English
