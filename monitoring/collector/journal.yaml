# Adds the logs of the Debian package's systemd units to collector.yaml. It needs journalctl.

receivers:
  journald:
    start_at: beginning
    storage: file_storage
    retry_on_failure: { enabled: true, max_elapsed_time: 0 }
    priority: debug
    all: true # otherwise journalctl omits long messages
    convert_message_bytes: true
    units: [rxvision-*.service]
    resource: { node: "${env:COLLECTOR_NODE}" }
    operators:
      # Only journald can set a field that starts with an underscore. This also drops systemd's own messages.
      - { type: filter, expr: 'not ((body._SYSTEMD_UNIT ?? "") startsWith "rxvision-")' }
      - type: regex_parser
        parse_from: body._SYSTEMD_UNIT
        parse_to: resource
        regex: '^rxvision-(?P<component>.+)\.service$'
      - { type: move, from: body.MESSAGE, to: body }

service:
  pipelines:
    logs/journal:
      receivers: [journald]
      processors: [line_fields]
      exporters: [log_store]
