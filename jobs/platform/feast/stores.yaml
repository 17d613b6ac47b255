offline_store:
  type: duckdb # Dask drops and merges rows of the training join
online_store:
  type: redis
  connection_string: REDIS,ssl=true,ssl_ca_certs={{ env "NOMAD_TASK_DIR" }}/ca.pem,username=ROLE,password={{ with secret "rxvision-kv/data/ROLE-redis" }}{{ .Data.data.password }}{{ end }}
