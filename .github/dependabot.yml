# Folders that are not listed here are updated by hand:
#   - tools/peers pins the versions that the tests and the benchmarks compare against.
#   - tools/build/onnxruntime and tools/build/libvips also need new checksums.
#   - server/console also needs `make console`.
# An update of the root module also needs `make licences`. Two are known to need work first:
#   - In gocloud.dev 0.51, the S3 opener no longer stores the URL's encryption in its Options, from where
#     internal/blob/credentials.go takes it. Azure's opener also restricts the hosts that a URL may name.
#   - With grpc-go 1.86, package grpcserver no longer notices a client that never reads its response.
version: 2
updates:
  - package-ecosystem: gomod
    directory: /
    schedule:
      interval: weekly
    groups:
      go:
        update-types: [minor, patch]
    ignore:
      # Later versions are not open source.
      - dependency-name: github.com/hashicorp/nomad
      # Job files need Nomad's fork, which a later version would replace.
      - dependency-name: github.com/hashicorp/hcl/v2
      # It defines the API that we implement.
      - dependency-name: github.com/hashicorp/nomad/api
      # raft-wal needs a package that newer versions of go-metrics lack, and raft 1.8 requires such a version.
      - dependency-name: github.com/hashicorp/raft
        versions: [">= 1.8"]
      - dependency-name: github.com/hashicorp/go-metrics
      - dependency-name: github.com/armon/go-metrics
      # Version 9.24 takes 76 CPU seconds to compile. Its source has doubled since 9.21.
      - dependency-name: github.com/redis/go-redis/v9
        versions: [">= 9.22"]
      # Later versions link Apache Arrow, which adds 5% to a first build.
      - dependency-name: github.com/Azure/azure-sdk-for-go/sdk/storage/azblob
        versions: ["> 1.8.0"]

  - package-ecosystem: gomod
    directories: [/tools/generate/dashboards, /tools/test/gotestsum, /tools/test/govulncheck, /tools/generate/licences, /tools/build/otelcol, /tools/generate/proto]
    schedule:
      interval: monthly
    groups:
      tools:
        patterns: ["*"]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
