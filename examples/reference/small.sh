# shellcheck shell=bash
# Sizes for two cores without a GPU. The full sizes are the defaults in settings.sh and in the jobs.
export NOMAD_VAR_replica_gpus=0 NOMAD_VAR_replica_cpu=200 NOMAD_VAR_replica_memory=384 NOMAD_VAR_scale_down_after=30s
export NOMAD_VAR_train_gpus=0 NOMAD_VAR_train_cpu=500 NOMAD_VAR_train_memory=2048
export NOMAD_VAR_image_size=64 NOMAD_VAR_steps=100
export NOMAD_VAR_cpu=3000 NOMAD_VAR_memory=6144 NOMAD_VAR_disk=16384 # the agent's share of the host
export NOMAD_VAR_cdn_cache_mb=512
export NOMAD_VAR_check_interval=2s # each check is a TLS handshake
