project: clinic
provider: local
registry: data/registry.db
offline_store:
  type: duckdb
online_store:
  type: redis
  connection_string: 127.0.0.1:6390
entity_key_serialization_version: 3
