# Ships the logs of one host. The program is built from tools/build/otelcol. docs/operate/ship-logs.md describes the variables.

extensions:
  # Holds the buffer and the position in each file.
  file_storage:
    directory: ${env:COLLECTOR_DATA_DIR}
    create_directory: true
    directory_permissions: "0700"
    fsync: true
    compaction:
      on_rebound: true # returns the disk space after an outage
      cleanup_on_start: true
      directory: ${env:COLLECTOR_DATA_DIR}

receivers:
  # The copies that "rxvision agent --spool-logs" makes. Never read alloc/logs instead: a task that runs as root can
  # plant links there, and the receiver skips a file that starts with the same bytes as another.
  file_log/tasks:
    <<: &files
      start_at: beginning
      storage: file_storage
      poll_interval: 500ms
      max_concurrent_files: 4096
      max_log_size: 200KiB
      retry_on_failure: { enabled: true, max_elapsed_time: 0 }
    include: ["${env:COLLECTOR_AGENT_DIR:-/var/lib/rxvision/agent}/spool/*/*"]
    include_file_name: false
    header:
      pattern: "^#"
      metadata_operators:
        - { type: regex_parser, regex: '^#\w+ (?P<labels>.*)' }
    operators:
      - { type: json_parser, parse_from: attributes.labels, parse_to: resource }
      - type: regex_parser
        regex: '^(?P<time>\S+) ?(?P<line>.*)'
        timestamp: { parse_from: attributes.time, layout_type: gotime, layout: "2006-01-02T15:04:05.999999999Z07:00" }
      - { type: move, from: attributes.line, to: body }
      - { type: remove, field: attributes }

  # Files named COMPONENT.STREAM.N, as Nomad and "rxvision dev" write them.
  file_log/platform:
    <<: *files
    include: ["${env:COLLECTOR_PLATFORM_DIR:-/nonexistent}/*.std{out,err}.[0-9]*"]
    preserve_leading_whitespaces: true
    resource: { node: "${env:COLLECTOR_NODE}" }
    operators:
      - type: regex_parser
        parse_from: attributes["log.file.name"]
        parse_to: resource
        regex: '^(?P<component>.+)\.(?P<stream>std...)\.\d+$'
      - { type: remove, field: attributes }

  file_log/audit:
    <<: *files
    include: ["${env:COLLECTOR_SERVER_DIR:-/var/lib/rxvision/server}/audit/audit*.log*"]
    include_file_name: false
    resource: { node: "${env:COLLECTOR_NODE}", component: audit }

processors:
  line_fields:

exporters:
  log_store:
    protocol: ${env:COLLECTOR_PROTOCOL:-otlp}
    endpoint: ${env:COLLECTOR_URL}
    username: ${env:COLLECTOR_USERNAME:-rxvision}
    password_file: ${env:COLLECTOR_PASSWORD_FILE:-}
    tls:
      ca_file: ${env:COLLECTOR_CA_FILE:-}
    timeout: 30s
    retry_on_failure: { initial_interval: 1s, max_interval: 10s, max_elapsed_time: 0 }
    sending_queue:
      storage: file_storage
      sizer: bytes
      queue_size: ${env:COLLECTOR_BUFFER_BYTES:-1073741824}
      block_on_overflow: true # a full buffer stops the receivers, and the lines wait in their files
      num_consumers: 2
      batch: { flush_timeout: 200ms, min_size: 262144, max_size: 1048576 }

service:
  extensions: [file_storage]
  telemetry:
    log_level: info
    metrics_addr: ${env:COLLECTOR_METRICS_ADDR:-127.0.0.1:7658}
    metrics_cert: ${env:COLLECTOR_METRICS_CERT:-}
  pipelines:
    logs/files:
      receivers: [file_log/tasks, file_log/platform, file_log/audit]
      processors: [line_fields]
      exporters: [log_store]
