extends: default
rules:
  braces:
    max-spaces-inside: 1
  comments:
    # cloud-init requires the first line `#cloud-config`, without a space.
    require-starting-space: false
    min-spaces-from-content: 1
  document-start: disable
  line-length:
    max: 160
  truthy:
    # A GitHub workflow has the key `on`.
    check-keys: false
