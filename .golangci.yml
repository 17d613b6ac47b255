# Project conventions that `make lint` enforces. Every nolint directive must name a linter and a reason.
version: "2"

run:
  timeout: 15m

issues:
  max-issues-per-linter: 0
  max-same-issues: 0

linters:
  default: none
  enable:
    - depguard
    - errcheck
    - errorlint
    - forbidigo
    - govet
    - lll
    - misspell
    - nolintlint
    - revive
    - sloglint
    - staticcheck
    - unused
  settings:
    lll:
      line-length: 120
    errorlint:
      errorf-multi: true
    nolintlint:
      require-explanation: true
      require-specific: true
    sloglint:
      no-global: all # pass loggers as arguments
      static-msg: true # put variable data in attributes
      key-naming-case: snake
    staticcheck: # the default checks, except quick fixes (QF) and numeric HTTP status codes (ST1013)
      checks: [all, -QF*, -ST1000, -ST1003, -ST1013, -ST1016, -ST1020, -ST1021, -ST1022]
    revive:
      rules:
        - name: blank-imports
        - name: comment-spacings
          arguments: [nolint, export]
        - name: context-as-argument
        - name: context-keys-type
        - name: dot-imports
        - name: empty-block
        - name: error-naming
        - name: error-return
        - name: error-strings
        - name: errorf
        - name: exported
          arguments: [disableStutteringCheck]
        - name: increment-decrement
        - name: indent-error-flow
        - name: package-comments
        - name: range
        - name: receiver-naming
        - name: superfluous-else
        - name: unexported-return
        - name: unreachable-code
        - name: var-declaration
    forbidigo:
      analyze-types: true
      forbid:
        - pattern: ^time\.(After|AfterFunc|NewTicker|NewTimer|Now|Since|Sleep|Tick|Until)$
          msg: "pure package: use the command's timestamp"
        - pattern: ^rand\.
          pkg: ^(math/rand|math/rand/v2|crypto/rand)$
          msg: "pure package: pass random values in the command"
        - pattern: ^(os\.StartProcess|syscall\.(Exec|ForkExec|StartProcess)|unix\.Exec)$
          msg: "only proc starts processes"
        - pattern: ^(os\.Exit|log\.(Fatal|Panic).*)$
          msg: "return the error; only main exits"
        - pattern: ^(fmt\.Print.*|print|println)$
          msg: "log or return the value; in a command, print to its output writer"
        - pattern: ^prometheus\.(DefaultRegisterer|DefaultGatherer|MustRegister|Register)$
          msg: "pass the registry as an argument"
        - pattern: ^promauto\.New(Counter|Gauge|Histogram|Summary).*$
          msg: "pass the registry as an argument and use promauto.With(registerer)"
    # Generated from the tables in deps_test.go. Edit those, then run: go test -run TestDepguard -update .
    depguard:
      rules:
      # begin of the import table
        cluster-internal-engine:
          list-mode: lax
          files: ["**/cluster/internal/engine/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it implements tables and change tracking for any record type"}]
        cluster-internal-engine-codec:
          list-mode: lax
          files: ["**/cluster/internal/engine/codec/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "the encodings are independent of record types"}]
        cluster-internal-engine-gen:
          list-mode: lax
          files: ["**/cluster/internal/engine/gen/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it generates a codec for any types"}]
          allow: ["github.com/rxvision/rxvision/cluster/internal/engine/codec$", "github.com/rxvision/rxvision/metric$"]
        cluster:
          list-mode: lax
          files: ["**/cluster/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "the domain types and rules must replay identically on every server and in the simulator"}]
          allow: ["github.com/rxvision/rxvision/cluster/internal/engine$", "github.com/rxvision/rxvision/cluster/internal/engine/codec$"]
        cluster-internal-codecgen:
          list-mode: lax
          files: ["**/cluster/internal/codecgen/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it writes cluster's codec from cluster's types"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/cluster/internal/engine/gen$", "github.com/rxvision/rxvision/metric$"]
        errtext:
          list-mode: lax
          files: ["**/errtext/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it formats user input for error messages without interpreting it"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        metric:
          list-mode: lax
          files: ["**/metric/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it only declares metrics, and every package that is not pure may import it"}]
        acl:
          list-mode: lax
          files: ["**/acl/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "authorization is a pure function that any package may call"}]
          allow: ["github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/metric$"]
        blob:
          list-mode: lax
          files: ["**/blob/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it stores opaque bytes by digest"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        taskfs:
          list-mode: lax
          files: ["**/taskfs/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it opens untrusted files and is independent of tasks"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        proc:
          list-mode: lax
          files: ["**/proc/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it manages processes regardless of what they run"}]
          allow: ["github.com/rxvision/rxvision/taskfs$", "github.com/rxvision/rxvision/metric$"]
        socket:
          list-mode: lax
          files: ["**/socket/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it handles TCP for any protocol"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        http1:
          list-mode: lax
          files: ["**/http1/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it implements fast HTTP/1.1 and is independent of models"}]
          allow: ["github.com/rxvision/rxvision/socket$", "github.com/rxvision/rxvision/metric$"]
        http2:
          list-mode: lax
          files: ["**/http2/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it implements fast gRPC over HTTP/2 and is independent of models"}]
          allow: ["github.com/rxvision/rxvision/socket$", "github.com/rxvision/rxvision/metric$"]
        tracing:
          list-mode: lax
          files: ["**/tracing/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it traces any request and is independent of models"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        loadtest:
          list-mode: lax
          files: ["**/loadtest/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it measures any server over HTTP or gRPC and must not share code with it"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        oip-pb:
          list-mode: lax
          files: ["**/oip/pb/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "generated from the protos"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        oip:
          list-mode: lax
          files: ["**/oip/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "clients must be able to use the protocol on its own"}]
          allow: ["github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/oip/pb$", "github.com/rxvision/rxvision/metric$"]
        ui:
          list-mode: lax
          files: ["**/ui/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "embedded files"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        consul:
          list-mode: lax
          files: ["**/consul/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it hides Consul's client and knows nothing about jobs"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        vault:
          list-mode: lax
          files: ["**/vault/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it hides Vault's client and knows nothing about jobs"}]
          allow: ["github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/metric$"]
        fleet-pb:
          list-mode: lax
          files: ["**/fleet/pb/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "generated from the protos"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        agent-gpu:
          list-mode: lax
          files: ["**/agent/gpu/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it manages local devices and is independent of workloads"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        agent-spot:
          list-mode: lax
          files: ["**/agent/spot/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it watches for interruption notices and is independent of workloads"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        cron:
          list-mode: lax
          files: ["**/cron/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it evaluates cron expressions and is independent of jobs"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        containerconfig:
          list-mode: lax
          files: ["**/containerconfig/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "servers and agents must interpret container options identically"}]
          allow: ["github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/metric$"]
        modelconfig:
          list-mode: lax
          files: ["**/modelconfig/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "validation and serving must interpret a configuration identically"}]
          allow: ["github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/oip/pb$", "github.com/rxvision/rxvision/metric$"]
        jobspec:
          list-mode: lax
          files: ["**/jobspec/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it translates a job between dialects and has no side effects"}]
          allow: ["github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/containerconfig$", "github.com/rxvision/rxvision/cron$", "github.com/rxvision/rxvision/modelconfig$", "github.com/rxvision/rxvision/metric$"]
        jobspec-evaluator:
          list-mode: lax
          files: ["**/jobspec/evaluator/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it runs jobspec in a process that can be killed"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/jobspec$", "github.com/rxvision/rxvision/proc$", "github.com/rxvision/rxvision/metric$"]
        scheduler-place-constraint:
          list-mode: lax
          files: ["**/scheduler/place/constraint/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it evaluates one constraint against one node or device"}]
          allow: ["github.com/rxvision/rxvision/cluster$"]
        scheduler-place-device:
          list-mode: lax
          files: ["**/scheduler/place/device/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it assigns devices within a node"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/scheduler/place/constraint$"]
        scheduler-place-reconcile:
          list-mode: lax
          files: ["**/scheduler/place/reconcile/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it decides what a job needs, never where it runs"}]
          allow: ["github.com/rxvision/rxvision/cluster$"]
        scheduler-place:
          list-mode: lax
          files: ["**/scheduler/place/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "placement is pure: state in, plan out"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/scheduler/place/constraint$", "github.com/rxvision/rxvision/scheduler/place/device$", "github.com/rxvision/rxvision/scheduler/place/reconcile$"]
        scheduler:
          list-mode: lax
          files: ["**/scheduler/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees the store and the metrics through interfaces that it declares"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/cron$", "github.com/rxvision/rxvision/scheduler/place$", "github.com/rxvision/rxvision/metric$"]
        cost:
          list-mode: lax
          files: ["**/cost/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees the store and the utilization of GPUs through its configuration"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/metric$"]
        diag:
          list-mode: lax
          files: ["**/diag/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it describes the process that it runs in, whatever its role"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/metric$"]
        identity:
          list-mode: lax
          files: ["**/identity/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees the store through an interface that it declares"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/metric$"]
        pki:
          list-mode: lax
          files: ["**/pki/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it handles certificates and identities for any caller"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        raftstore-pb:
          list-mode: lax
          files: ["**/raftstore/pb/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "generated from the protos"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        raftstore-datadir:
          list-mode: lax
          files: ["**/raftstore/datadir/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "errors and file operations that the log and the snapshots share"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        raftstore-logstore:
          list-mode: lax
          files: ["**/raftstore/logstore/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "the log depends on neither snapshots nor peers"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/raftstore/datadir$", "github.com/rxvision/rxvision/metric$"]
        raftstore-snapshot:
          list-mode: lax
          files: ["**/raftstore/snapshot/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "snapshot files need no running server"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/raftstore/datadir$", "github.com/rxvision/rxvision/metric$"]
        raftstore-transport:
          list-mode: lax
          files: ["**/raftstore/transport/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "connections depend on neither disks nor membership"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/raftstore/pb$", "github.com/rxvision/rxvision/metric$"]
        raftstore:
          list-mode: lax
          files: ["**/raftstore/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "replication machinery; the rules live in cluster"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/blob$", "github.com/rxvision/rxvision/raftstore/pb$", "github.com/rxvision/rxvision/raftstore/datadir$", "github.com/rxvision/rxvision/raftstore/logstore$", "github.com/rxvision/rxvision/raftstore/snapshot$", "github.com/rxvision/rxvision/raftstore/transport$", "github.com/rxvision/rxvision/metric$"]
        recovery:
          list-mode: lax
          files: ["**/recovery/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it copies the log to a bucket and back, and knows nothing of scheduling"}]
          allow: ["github.com/rxvision/rxvision/blob$", "github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/raftstore$", "github.com/rxvision/rxvision/raftstore/datadir$", "github.com/rxvision/rxvision/raftstore/snapshot$", "github.com/rxvision/rxvision/metric$"]
        recovery-asset:
          list-mode: lax
          files: ["**/recovery/asset/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees the keyring and the certificates through functions"}]
          allow: ["github.com/rxvision/rxvision/blob$", "github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/recovery$", "github.com/rxvision/rxvision/taskfs$", "github.com/rxvision/rxvision/metric$"]
        audit:
          list-mode: lax
          files: ["**/audit/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it writes events and is independent of routes and tokens"}]
          allow: ["github.com/rxvision/rxvision/raftstore/datadir$", "github.com/rxvision/rxvision/metric$"]
        recovery-memcluster:
          list-mode: lax
          files: ["**/recovery/memcluster/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it stands in for a Raft cluster in tests"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/raftstore$", "github.com/rxvision/rxvision/metric$"]
        fleet-dial:
          list-mode: lax
          files: ["**/fleet/dial/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it chooses a server and is independent of the protocol"}]
          allow: ["github.com/rxvision/rxvision/pki$", "github.com/rxvision/rxvision/metric$"]
        fleet:
          list-mode: lax
          files: ["**/fleet/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it is only the transport; cmd connects both ends to it"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/fleet/dial$", "github.com/rxvision/rxvision/fleet/pb$", "github.com/rxvision/rxvision/pki$", "github.com/rxvision/rxvision/metric$"]
        fleet-swarm:
          list-mode: lax
          files: ["**/fleet/swarm/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it simulates only the network behavior of agents"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/fleet/dial$", "github.com/rxvision/rxvision/fleet/pb$", "github.com/rxvision/rxvision/loadtest$", "github.com/rxvision/rxvision/metric$"]
        vision:
          list-mode: lax
          files: ["**/vision/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "images in, tensors out"}]
          allow: ["github.com/rxvision/rxvision/oip$", "github.com/rxvision/rxvision/metric$"]
        serve-ort:
          list-mode: lax
          files: ["**/serve/ort/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it holds only the cgo bindings for ONNX Runtime"}]
          allow: ["github.com/rxvision/rxvision/oip$", "github.com/rxvision/rxvision/metric$"]
        serve:
          list-mode: lax
          files: ["**/serve/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "a worker must run without a cluster"}]
          allow: ["github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/http1$", "github.com/rxvision/rxvision/http2$", "github.com/rxvision/rxvision/modelconfig$", "github.com/rxvision/rxvision/oip$", "github.com/rxvision/rxvision/oip/pb$", "github.com/rxvision/rxvision/vision$", "github.com/rxvision/rxvision/serve/ort$", "github.com/rxvision/rxvision/tracing$", "github.com/rxvision/rxvision/metric$"]
        agent-engine:
          list-mode: lax
          files: ["**/agent/engine/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it manages a container engine's images and is independent of tasks"}]
          allow: ["github.com/rxvision/rxvision/proc$", "github.com/rxvision/rxvision/metric$"]
        agent-task:
          list-mode: lax
          files: ["**/agent/task/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "a driver starts one task and is independent of the servers"}]
          allow: ["github.com/rxvision/rxvision/agent/engine$", "github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/containerconfig$", "github.com/rxvision/rxvision/proc$", "github.com/rxvision/rxvision/blob$", "github.com/rxvision/rxvision/taskfs$", "github.com/rxvision/rxvision/metric$"]
        agent-volume:
          list-mode: lax
          files: ["**/agent/volume/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it manages host paths and is independent of tasks"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/taskfs$", "github.com/rxvision/rxvision/metric$"]
        agent-network:
          list-mode: lax
          files: ["**/agent/network/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it manages network namespaces and is independent of tasks"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/proc$", "github.com/rxvision/rxvision/metric$"]
        agent-csi:
          list-mode: lax
          files: ["**/agent/csi/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it calls storage plugins and sees the agent through functions"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/taskfs$", "github.com/rxvision/rxvision/metric$"]
        agent-egress:
          list-mode: lax
          files: ["**/agent/egress/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it only decides which addresses a job may reach"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/metric$"]
        agent-artifact:
          list-mode: lax
          files: ["**/agent/artifact/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it downloads into a scratch directory and is independent of tasks"}]
          allow: ["github.com/rxvision/rxvision/agent/egress$", "github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/proc$", "github.com/rxvision/rxvision/taskfs$", "github.com/rxvision/rxvision/metric$"]
        agent-store:
          list-mode: lax
          files: ["**/agent/store/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it persists state and acts on none of it"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/agent/task$", "github.com/rxvision/rxvision/metric$"]
        agent-files:
          list-mode: lax
          files: ["**/agent/files/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees allocations through an interface"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/fleet/pb$", "github.com/rxvision/rxvision/taskfs$", "github.com/rxvision/rxvision/agent/task$", "github.com/rxvision/rxvision/metric$"]
        agent-uplink:
          list-mode: lax
          files: ["**/agent/uplink/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees the agent through interfaces"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/fleet/dial$", "github.com/rxvision/rxvision/fleet/pb$", "github.com/rxvision/rxvision/blob$", "github.com/rxvision/rxvision/pki$", "github.com/rxvision/rxvision/metric$"]
        agent-node:
          list-mode: lax
          files: ["**/agent/node/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it is independent of allocations"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/proc$", "github.com/rxvision/rxvision/agent/gpu$", "github.com/rxvision/rxvision/agent/spot$", "github.com/rxvision/rxvision/agent/store$", "github.com/rxvision/rxvision/metric$"]
        agent-source:
          list-mode: lax
          files: ["**/agent/source/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it watches data and is independent of templates"}]
          allow: ["github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/proc$", "github.com/rxvision/rxvision/vault$", "github.com/rxvision/rxvision/metric$"]
        agent-render:
          list-mode: lax
          files: ["**/agent/render/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it executes one template and is independent of tasks"}]
          allow: ["github.com/rxvision/rxvision/agent/source$", "github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/proc$", "github.com/rxvision/rxvision/metric$"]
        agent-hook:
          list-mode: lax
          files: ["**/agent/hook/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "a hook sees its task through an interface"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/fleet/pb$", "github.com/rxvision/rxvision/pki$", "github.com/rxvision/rxvision/proc$", "github.com/rxvision/rxvision/taskfs$", "github.com/rxvision/rxvision/vault$", "github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/agent/artifact$", "github.com/rxvision/rxvision/agent/csi$", "github.com/rxvision/rxvision/agent/render$", "github.com/rxvision/rxvision/agent/source$", "github.com/rxvision/rxvision/agent/task$", "github.com/rxvision/rxvision/metric$"]
        agent-discovery:
          list-mode: lax
          files: ["**/agent/discovery/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees its allocation through an interface"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/consul$", "github.com/rxvision/rxvision/agent/egress$", "github.com/rxvision/rxvision/agent/task$", "github.com/rxvision/rxvision/metric$"]
        agent-runner:
          list-mode: lax
          files: ["**/agent/runner/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees the servers through an interface"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/fleet/pb$", "github.com/rxvision/rxvision/taskfs$", "github.com/rxvision/rxvision/agent/files$", "github.com/rxvision/rxvision/agent/gpu$", "github.com/rxvision/rxvision/agent/hook$", "github.com/rxvision/rxvision/agent/node$", "github.com/rxvision/rxvision/agent/discovery$", "github.com/rxvision/rxvision/agent/store$", "github.com/rxvision/rxvision/agent/task$", "github.com/rxvision/rxvision/agent/network$", "github.com/rxvision/rxvision/metric$"]
        agent:
          list-mode: lax
          files: ["**/agent/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it wires its parts together and knows the servers only by their protocol"}]
          allow: ["github.com/rxvision/rxvision/consul$", "github.com/rxvision/rxvision/vault$", "github.com/rxvision/rxvision/agent/discovery$", "github.com/rxvision/rxvision/agent/network$", "github.com/rxvision/rxvision/agent/render$", "github.com/rxvision/rxvision/agent/source$", "github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/fleet/pb$", "github.com/rxvision/rxvision/blob$", "github.com/rxvision/rxvision/http1$", "github.com/rxvision/rxvision/pki$", "github.com/rxvision/rxvision/proc$", "github.com/rxvision/rxvision/agent/artifact$", "github.com/rxvision/rxvision/agent/files$", "github.com/rxvision/rxvision/agent/gpu$", "github.com/rxvision/rxvision/agent/hook$", "github.com/rxvision/rxvision/agent/node$", "github.com/rxvision/rxvision/agent/runner$", "github.com/rxvision/rxvision/agent/spot$", "github.com/rxvision/rxvision/agent/store$", "github.com/rxvision/rxvision/agent/task$", "github.com/rxvision/rxvision/agent/uplink$", "github.com/rxvision/rxvision/agent/volume$", "github.com/rxvision/rxvision/agent/csi$", "github.com/rxvision/rxvision/diag$", "github.com/rxvision/rxvision/containerconfig$", "github.com/rxvision/rxvision/fleet/dial$", "github.com/rxvision/rxvision/metric$"]
        registry:
          list-mode: lax
          files: ["**/registry/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees the store through an interface that it declares"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/modelconfig$", "github.com/rxvision/rxvision/oip$", "github.com/rxvision/rxvision/blob$", "github.com/rxvision/rxvision/metric$"]
        features:
          list-mode: lax
          files: ["**/features/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees the store through an interface that it declares"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/oip$", "github.com/rxvision/rxvision/blob$", "github.com/rxvision/rxvision/metric$"]
        gateway-internal-lru:
          list-mode: lax
          files: ["**/gateway/internal/lru/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "a data structure"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        gateway-auth:
          list-mode: lax
          files: ["**/gateway/auth/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it checks tokens and is independent of routes"}]
          allow: ["github.com/rxvision/rxvision/acl$", "github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/fleet/pb$", "github.com/rxvision/rxvision/gateway/internal/lru$", "github.com/rxvision/rxvision/oip$", "github.com/rxvision/rxvision/metric$"]
        gateway-cache:
          list-mode: lax
          files: ["**/gateway/cache/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it stores responses by key and is independent of routes"}]
          allow: ["github.com/rxvision/rxvision/gateway/internal/lru$", "github.com/rxvision/rxvision/oip$", "github.com/rxvision/rxvision/metric$"]
        gateway-canary:
          list-mode: lax
          files: ["**/gateway/canary/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it splits traffic and counts outcomes, but is independent of replicas"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/fleet/pb$", "github.com/rxvision/rxvision/oip$", "github.com/rxvision/rxvision/metric$"]
        gateway-routing:
          list-mode: lax
          files: ["**/gateway/routing/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it chooses replicas but never talks to them"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/fleet/dial$", "github.com/rxvision/rxvision/fleet/pb$", "github.com/rxvision/rxvision/gateway/canary$", "github.com/rxvision/rxvision/oip$", "github.com/rxvision/rxvision/vision$", "github.com/rxvision/rxvision/metric$"]
        gateway:
          list-mode: lax
          files: ["**/gateway/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "inference must not depend on the leader or on worker internals"}]
          allow: ["github.com/rxvision/rxvision/gateway/auth$", "github.com/rxvision/rxvision/gateway/cache$", "github.com/rxvision/rxvision/gateway/canary$", "github.com/rxvision/rxvision/gateway/internal/lru$", "github.com/rxvision/rxvision/gateway/routing$", "github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/blob$", "github.com/rxvision/rxvision/http1$", "github.com/rxvision/rxvision/http2$", "github.com/rxvision/rxvision/oip$", "github.com/rxvision/rxvision/oip/pb$", "github.com/rxvision/rxvision/vision$", "github.com/rxvision/rxvision/acl$", "github.com/rxvision/rxvision/features$", "github.com/rxvision/rxvision/fleet/pb$", "github.com/rxvision/rxvision/socket$", "github.com/rxvision/rxvision/tracing$", "github.com/rxvision/rxvision/metric$"]
        api-apitype:
          list-mode: lax
          files: ["**/api/apitype/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "server and client share it, so it depends on neither"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/metric$"]
        api-apiclient:
          list-mode: lax
          files: ["**/api/apiclient/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "a client must not link the server"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/api/apitype$", "github.com/rxvision/rxvision/metric$"]
        logsearch:
          list-mode: lax
          files: ["**/logsearch/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it hides the log store and knows nothing about tokens"}]
          allow: ["github.com/rxvision/rxvision/api/apitype$", "github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/metric$"]
        api-internal-auth:
          list-mode: lax
          files: ["**/api/internal/auth/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it identifies callers and is independent of routes"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/acl$", "github.com/rxvision/rxvision/identity$", "github.com/rxvision/rxvision/metric$"]
        api-internal-login:
          list-mode: lax
          files: ["**/api/internal/login/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it verifies users and is independent of routes"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/identity$", "github.com/rxvision/rxvision/metric$"]
        api-internal-limit:
          list-mode: lax
          files: ["**/api/internal/limit/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it counts slots and is independent of routes"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/metric$"]
        api-internal-query:
          list-mode: lax
          files: ["**/api/internal/query/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "the rules for reads are the same on every route"}]
          allow: ["github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/metric$"]
        api:
          list-mode: lax
          files: ["**/api/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees store, scheduler and fleet through interfaces that it declares"}]
          allow: ["github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/api/apitype$", "github.com/rxvision/rxvision/api/internal/auth$", "github.com/rxvision/rxvision/api/internal/limit$", "github.com/rxvision/rxvision/api/internal/query$", "github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/cron$", "github.com/rxvision/rxvision/jobspec$", "github.com/rxvision/rxvision/acl$", "github.com/rxvision/rxvision/diag$", "github.com/rxvision/rxvision/identity$", "github.com/rxvision/rxvision/pki$", "github.com/rxvision/rxvision/registry$", "github.com/rxvision/rxvision/features$", "github.com/rxvision/rxvision/ui$", "github.com/rxvision/rxvision/scheduler/place/constraint$", "github.com/rxvision/rxvision/api/internal/login$", "github.com/rxvision/rxvision/audit$", "github.com/rxvision/rxvision/tracing$", "github.com/rxvision/rxvision/logsearch$", "github.com/rxvision/rxvision/metric$"]
        importer:
          list-mode: lax
          files: ["**/importer/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees Nomad and rxvision only through their HTTP APIs"}]
          allow: ["github.com/rxvision/rxvision/acl$", "github.com/rxvision/rxvision/api/apiclient$", "github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/errtext$", "github.com/rxvision/rxvision/jobspec$", "github.com/rxvision/rxvision/metric$"]
        capacity:
          list-mode: lax
          files: ["**/capacity/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees the servers through their HTTP API and a cloud through an interface"}]
          allow: ["github.com/rxvision/rxvision/api/apiclient$", "github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/scheduler/place$", "github.com/rxvision/rxvision/scheduler/place/constraint$", "github.com/rxvision/rxvision/metric$"]
        firstboot:
          list-mode: lax
          files: ["**/firstboot/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees a region through its HTTP API, and the cloud through an interface"}]
          allow: ["github.com/rxvision/rxvision/api/apiclient$", "github.com/rxvision/rxvision/api/apitype$", "github.com/rxvision/rxvision/capacity$", "github.com/rxvision/rxvision/cluster$", "github.com/rxvision/rxvision/identity$", "github.com/rxvision/rxvision/pki$", "github.com/rxvision/rxvision/recovery$", "github.com/rxvision/rxvision/metric$"]
        aws:
          list-mode: lax
          files: ["**/aws/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it implements interfaces that are independent of any cloud"}]
          allow: ["github.com/rxvision/rxvision/capacity$", "github.com/rxvision/rxvision/firstboot$", "github.com/rxvision/rxvision/metric$"]
        sim:
          list-mode: lax
          files: ["**/sim/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision/cmd", desc: "it runs the real logic but must not import a command"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        monitoring:
          list-mode: lax
          files: ["**/monitoring/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it has only tests, which check the rules and runbooks"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        terraform:
          list-mode: lax
          files: ["**/terraform/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it has only tests, which run the modules as a user would"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        e2e:
          list-mode: lax
          files: ["**/e2e/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "black-box tests use only the client API"}]
          allow: ["github.com/rxvision/rxvision/api/apiclient$", "github.com/rxvision/rxvision/api/apitype$", "github.com/rxvision/rxvision/oip$", "github.com/rxvision/rxvision/oip/pb$", "github.com/rxvision/rxvision/metric$"]
        cmd-internal-cli:
          list-mode: lax
          files: ["**/cmd/internal/cli/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "command-line conventions; it is independent of any command"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        cmd-internal-local:
          list-mode: lax
          files: ["**/cmd/internal/local/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it sees a platform on this machine from outside"}]
          allow: ["github.com/rxvision/rxvision/proc$", "github.com/rxvision/rxvision/metric$"]
        cmd-internal-plot:
          list-mode: lax
          files: ["**/cmd/internal/plot/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it draws any series of numbers"}]
          allow: ["github.com/rxvision/rxvision/metric$"]
        cmd-internal-bench:
          list-mode: lax
          files: ["**/cmd/internal/bench/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision", desc: "it measures as a client does"}]
          allow: ["github.com/rxvision/rxvision/cmd/internal/cli$", "github.com/rxvision/rxvision/loadtest$", "github.com/rxvision/rxvision/oip$", "github.com/rxvision/rxvision/oip/pb$", "github.com/rxvision/rxvision/metric$"]
        cmd-rxvision:
          list-mode: lax
          files: ["**/cmd/rxvision/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision/cmd", desc: "it wires the packages together; nothing imports it"}]
          allow: ["github.com/rxvision/rxvision/cmd/internal/bench$", "github.com/rxvision/rxvision/cmd/internal/cli$", "github.com/rxvision/rxvision/cmd/internal/local$", "github.com/rxvision/rxvision/cmd/internal/plot$", "github.com/rxvision/rxvision/metric$"]
        cmd-rxlab:
          list-mode: lax
          files: ["**/cmd/rxlab/*.go", "!$test"]
          deny: [{pkg: "github.com/rxvision/rxvision/cmd", desc: "it simulates and measures every part; nothing imports it"}]
          allow: ["github.com/rxvision/rxvision/cmd/internal/bench$", "github.com/rxvision/rxvision/cmd/internal/cli$", "github.com/rxvision/rxvision/cmd/internal/local$", "github.com/rxvision/rxvision/cmd/internal/plot$", "github.com/rxvision/rxvision/metric$"]
        fence-raft:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/raftstore/*.go", "!**/raftstore/logstore/*.go", "!**/raftstore/snapshot/*.go", "!**/raftstore/transport/*.go"]
          deny: [{pkg: "github.com/hashicorp/raft", desc: "replication is an implementation detail of Store"}]
          allow: ["github.com/hashicorp/raft-wal", "github.com/hashicorp/raft-autopilot"]
        fence-raft-wal:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/raftstore/logstore/*.go"]
          deny: [{pkg: "github.com/hashicorp/raft-wal", desc: "replication is an implementation detail of Store"}]
        fence-raft-autopilot:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/raftstore/*.go"]
          deny: [{pkg: "github.com/hashicorp/raft-autopilot", desc: "replication is an implementation detail of Store"}]
        fence-go-nvml:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/agent/gpu/*.go"]
          deny: [{pkg: "github.com/NVIDIA/go-nvml", desc: "the tree must build and run without a GPU"}]
        fence-onnxruntime_go:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/serve/ort/*.go"]
          deny: [{pkg: "github.com/yalue/onnxruntime_go", desc: "it needs cgo and holds process-wide state"}]
        fence-cronexpr:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/cron/*.go"]
          deny: [{pkg: "github.com/hashicorp/cronexpr", desc: "it may panic and is not safe for concurrent use; cron guards against both"}]
        fence-nomad:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go"]
          deny: [{pkg: "github.com/hashicorp/nomad", desc: "only api and jobspec2 are libraries; the rest of that module is Nomad itself"}]
          allow: ["github.com/hashicorp/nomad/api", "github.com/hashicorp/nomad/jobspec2"]
        fence-api:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/jobspec/*.go", "!**/api/*.go", "!**/api/apiclient/*.go", "!**/importer/*.go"]
          deny: [{pkg: "github.com/hashicorp/nomad/api", desc: "Nomad's types belong at the API boundary, not in the domain model"}]
        fence-jobspec2:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/jobspec/*.go"]
          deny: [{pkg: "github.com/hashicorp/nomad/jobspec2", desc: "one package parses job files"}]
        fence-hcl:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/jobspec/*.go", "!**/acl/*.go", "!**/cmd/rxvision/*.go"]
          deny: [{pkg: "github.com/hashicorp/hcl", desc: "HCL is only for job files, policies and configuration"}]
        fence-containernetworking:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/agent/network/*.go"]
          deny: [{pkg: "github.com/containernetworking", desc: "only one package changes the host's network"}]
        fence-vishvananda:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/agent/network/*.go"]
          deny: [{pkg: "github.com/vishvananda", desc: "only one package changes the host's network"}]
        fence-consul:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/consul/*.go"]
          deny: [{pkg: "github.com/hashicorp/consul", desc: "the platform runs without Consul"}]
          allow: ["github.com/hashicorp/consul-template"]
        fence-vault:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/vault/*.go"]
          deny: [{pkg: "github.com/hashicorp/vault", desc: "the platform runs without Vault"}]
        fence-consul-template:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/agent/render/*.go"]
          deny: [{pkg: "github.com/hashicorp/consul-template", desc: "templates run only in a limited process"}]
        fence-aws:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/aws/*.go", "!**/blob/*.go", "!**/agent/artifact/*.go"]
          deny: [{pkg: "github.com/aws", desc: "the platform runs without AWS"}]
        fence-go-opentelemetry-io:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/tracing/*.go"]
          deny: [{pkg: "go.opentelemetry.io", desc: "only one package exports traces"}]
        fence-spf13:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/cmd/rxvision/*.go", "!**/cmd/rxlab/*.go", "!**/cmd/internal/cli/*.go", "!**/cmd/internal/bench/*.go"]
          deny: [{pkg: "github.com/spf13", desc: "flags belong to the programs; packages take plain structs"}]
        fence-go-getter:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/agent/artifact/*.go"]
          deny: [{pkg: "github.com/hashicorp/go-getter", desc: "it must run only in the download process"}]
        fence-exec:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/proc/*.go", "!**/agent/artifact/*.go", "!**/recovery/asset/*.go", "!**/firstboot/*.go"]
          deny: [{pkg: "os/exec", desc: "only proc starts process trees, so that each can be limited, recovered and stopped"}]
        fence-cgo:
          list-mode: lax
          files: ["$all", "!$test", "!**/*test/*.go", "!**/agent/gpu/*.go", "!**/serve/ort/*.go"]
          deny: [{pkg: "C$", desc: "cgo is kept to the two libraries that need it"}]
      # end of the import table
  exclusions:
    generated: lax
    presets:
      - std-error-handling # allow unchecked errors from Close, Flush, Print and similar calls
    rules:
      - linters: [forbidigo]
        text: "pure package:"
        path-except: ^(cluster|scheduler/place)/
      - linters: [forbidigo]
        text: only proc starts processes
        path: ^proc/
      - linters: [forbidigo]
        text: only main exits
        path: ^(cmd/(rxvision|rxlab)/main\.go$|cluster/internal/codecgen/main\.go$|proc/) # proc exits in child processes
      - linters: [revive]
        text: empty-block
        path: ^http2/http2_test\.go$ # flood loops write until the connection fails
      - linters: [sloglint]
        text: keys should be written in snake_case
        source: '"(rxvision|http)\.[a-z_.]+"' # OpenTelemetry attribute names contain dots
      - linters: [forbidigo, depguard, errcheck]
        path: _test\.go$

formatters:
  enable:
    - gofumpt
  settings:
    gofumpt:
      extra-rules: false
  exclusions:
    generated: lax
