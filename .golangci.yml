# golangci-lint v2, pinned in .ci/tools; run it with `make lint`.
version: "2"

run:
  tests: true

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
  uniq-by-line: false

formatters:
  enable: [gofmt]

linters:
  default: none
  enable:
    # correctness
    - bodyclose
    - copyloopvar
    - durationcheck
    - errcheck
    - errorlint
    - govet
    - ineffassign
    - nilnesserr
    - staticcheck
    - unused
    # code structure
    - depguard
    - forbidigo
    - funlen
    - misspell
    - nolintlint
    - revive
    - sloglint
    - unconvert

  settings:
    errorlint:
      errorf: false # callers match block's sentinel; the cause may be formatted as text
    forbidigo: # applies to the primary's core only; see exclusions
      forbid:
        - pattern: '^time\.(Now|Since|Until|Sleep|After|AfterFunc|Tick|NewTimer|NewTicker)$'
          msg: the core gets the time from its driver
        - pattern: '^context\.(With.*|AfterFunc)$'
          msg: the core makes no calls and starts no timers
        - pattern: '^(fmt\.(Print|Scan).*|print|println)$'
          msg: the core does no I/O
    funlen:
      lines: 70
      statements: -1
      ignore-comments: true
    nolintlint:
      require-specific: true
      require-explanation: true
      allow-unused: true # linter releases differ in which directives they need
    sloglint:
      no-mixed-args: true
      no-global: all
      key-naming-case: snake
    staticcheck:
      checks: [all, -ST1000, -ST1003, -ST1016, -ST1020, -ST1021, -ST1022, -QF*]
    revive:
      rules:
        - name: blank-imports
        - name: context-as-argument
        - name: dot-imports
        - name: error-naming
        - name: error-return
        - name: errorf
        - name: file-length-limit
          arguments: [{max: 500, skipComments: true, skipBlankLines: true}]
        - name: increment-decrement
        - name: package-comments
        - name: range
        - name: receiver-naming
        - name: redefines-builtin-id
        - name: unexported-return
        - name: unreachable-code
        - name: var-declaration

    # The layers of ARCHITECTURE.md. Each rule lists its files and the packages of this module that
    # they may import; all others are denied.
    depguard:
      rules:
        raft-library:
          files: ["!**/raft/consensus/**"]
          list-mode: lax
          deny: [{pkg: github.com/hashicorp/raft, desc: "the Raft library is hosted by raft/consensus alone"}]
        logger:
          files: ["!**/raft/consensus/hclog.go"] # hclog's interface returns a log.Logger
          list-mode: lax
          deny: [{pkg: log$, desc: "take an injected *slog.Logger"}]
        # Imports between the top-level folders run one way, from cmd down to internal.
        internal:
          files: ["${base-path}/internal/**", "!${base-path}/internal/testkit/**", "!$test"]
          list-mode: lax
          allow: [github.com/gabion-storage/gabion/internal]
          deny: &module [{pkg: github.com/gabion-storage/gabion, desc: "not below this layer; see ARCHITECTURE.md"}]
        nbd:
          files: ["${base-path}/nbd/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/internal
            - github.com/gabion-storage/gabion/nbd
          deny: *module
        raft:
          files: ["${base-path}/raft/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/internal
            - github.com/gabion-storage/gabion/raft
          deny: *module
        csi:
          files: ["${base-path}/csi/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/internal
            - github.com/gabion-storage/gabion/nbd
            - github.com/gabion-storage/gabion/raft
            - github.com/gabion-storage/gabion/csi
          deny: *module
        server:
          files: ["${base-path}/server/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/internal
            - github.com/gabion-storage/gabion/nbd
            - github.com/gabion-storage/gabion/raft
            - github.com/gabion-storage/gabion/csi/kube
            - github.com/gabion-storage/gabion/csi/mount/mounttest # loop devices for tests
            - github.com/gabion-storage/gabion/server
          deny: *module
        block:
          files: ["${base-path}/internal/block/*.go", "${base-path}/internal/buffer/*.go"]
          list-mode: strict
          allow: [$gostd, github.com/gabion-storage/gabion/internal/round]
        # The data plane does not import the control plane.
        vfs:
          files: ["${base-path}/server/vfs/**", "!$test"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/internal
            - github.com/gabion-storage/gabion/server/vfs
            - github.com/gabion-storage/gabion/server/internal/shm
          deny: *module
        image:
          files: ["${base-path}/server/image/**", "!$test"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/internal
            - github.com/gabion-storage/gabion/server/vfs
            - github.com/gabion-storage/gabion/server/image
            - github.com/gabion-storage/gabion/server/internal
          deny: *module
        # The layers of server/image/STRUCTURE.md.
        image-grid:
          files: ["**/server/image/internal/grid/**"]
          list-mode: lax
          deny: &image [{pkg: github.com/gabion-storage/gabion/server/image, desc: "not below this layer; see server/image/STRUCTURE.md"}]
        image-chain:
          files: ["**/server/image/internal/chain/**"]
          list-mode: lax
          allow: [github.com/gabion-storage/gabion/server/image/internal/grid]
          deny: *image
        image-device:
          files: ["**/server/image/internal/device/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/server/image/internal/grid
            - github.com/gabion-storage/gabion/server/image/internal/device
          deny: *image
        image-changes:
          files: ["**/server/image/internal/changes/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/server/image/internal/grid
            - github.com/gabion-storage/gabion/server/image/internal/device
          deny: *image
        image-index:
          files: ["**/server/image/internal/index/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/server/image/internal/changes
            - github.com/gabion-storage/gabion/server/image/internal/grid
            - github.com/gabion-storage/gabion/server/image/internal/device
          deny: *image
        image-sums:
          files: ["**/server/image/internal/sums/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/server/image/internal/grid
            - github.com/gabion-storage/gabion/server/image/internal/device
            - github.com/gabion-storage/gabion/server/image/internal/index
          deny: *image
        image-datafile:
          files: ["**/server/image/internal/datafile/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/server/image/internal/grid
            - github.com/gabion-storage/gabion/server/image/internal/device
          deny: *image
        image-volume:
          files: ["**/server/image/internal/volume/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/server/image/internal/grid
            - github.com/gabion-storage/gabion/server/image/internal/chain
            - github.com/gabion-storage/gabion/server/image/internal/device
            - github.com/gabion-storage/gabion/server/image/internal/index
            - github.com/gabion-storage/gabion/server/image/internal/datafile
            - github.com/gabion-storage/gabion/server/image/internal/volume
          deny: *image
        image-plain:
          files: ["**/server/image/internal/plain/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/server/image/internal/grid
            - github.com/gabion-storage/gabion/server/image/internal/chain
            - github.com/gabion-storage/gabion/server/image/internal/device
            - github.com/gabion-storage/gabion/server/image/internal/index
            - github.com/gabion-storage/gabion/server/image/internal/sums
            - github.com/gabion-storage/gabion/server/image/internal/datafile
            - github.com/gabion-storage/gabion/server/image/internal/volume
          deny: *image
        image-snapshot:
          files: ["**/server/image/internal/snapshot/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/server/image/internal/grid
            - github.com/gabion-storage/gabion/server/image/internal/chain
            - github.com/gabion-storage/gabion/server/image/internal/device
            - github.com/gabion-storage/gabion/server/image/internal/index
            - github.com/gabion-storage/gabion/server/image/internal/sums
            - github.com/gabion-storage/gabion/server/image/internal/datafile
            - github.com/gabion-storage/gabion/server/image/internal/volume
            - github.com/gabion-storage/gabion/server/image/internal/plain
          deny: *image
        image-copying:
          files: ["**/server/image/internal/copying/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/server/image/internal/changes
            - github.com/gabion-storage/gabion/server/image/internal/grid
            - github.com/gabion-storage/gabion/server/image/internal/chain
            - github.com/gabion-storage/gabion/server/image/internal/device
            - github.com/gabion-storage/gabion/server/image/internal/index
            - github.com/gabion-storage/gabion/server/image/internal/sums
            - github.com/gabion-storage/gabion/server/image/internal/datafile
            - github.com/gabion-storage/gabion/server/image/internal/volume
            - github.com/gabion-storage/gabion/server/image/internal/plain
            - github.com/gabion-storage/gabion/server/image/internal/snapshot
          deny: *image
        image-upkeep:
          files: ["**/server/image/internal/upkeep/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/server/image/internal/grid
            - github.com/gabion-storage/gabion/server/image/internal/chain
            - github.com/gabion-storage/gabion/server/image/internal/device
            - github.com/gabion-storage/gabion/server/image/internal/index
            - github.com/gabion-storage/gabion/server/image/internal/sums
            - github.com/gabion-storage/gabion/server/image/internal/datafile
            - github.com/gabion-storage/gabion/server/image/internal/volume
            - github.com/gabion-storage/gabion/server/image/internal/plain
            - github.com/gabion-storage/gabion/server/image/internal/snapshot
          deny: *image
        replica:
          files: ["${base-path}/server/replica/**", "!$test"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/internal
            - github.com/gabion-storage/gabion/server/iosched
            - github.com/gabion-storage/gabion/server/vfs
            - github.com/gabion-storage/gabion/server/image
            - github.com/gabion-storage/gabion/server/internal
            - github.com/gabion-storage/gabion/server/replica
          deny: *module
        link:
          files: ["${base-path}/server/replica/link/**", "!$test"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/internal
            - github.com/gabion-storage/gabion/server/iosched
            - github.com/gabion-storage/gabion/server/replica/replicaio
            - github.com/gabion-storage/gabion/server/internal/crc32c
          deny: *module
        scheduling:
          files: ["${base-path}/server/iosched/*.go", "${base-path}/server/replica/replicaio/*.go", "!$test"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/internal
            - github.com/gabion-storage/gabion/server/iosched
          deny: *module
        repair:
          files: ["${base-path}/server/primary/repair/*.go", "!$test"]
          list-mode: strict
          allow:
            - bytes
            - context
            - errors
            - slices
            - github.com/gabion-storage/gabion/internal/block
            - github.com/gabion-storage/gabion/server/primary/core
            - github.com/gabion-storage/gabion/server/primary/repair/internal/vote
            - github.com/gabion-storage/gabion/server/replica/replicaio
        resend:
          files: ["${base-path}/nbd/resend/*.go", "!$test"]
          list-mode: strict
          allow:
            - fmt
            - time
            - github.com/gabion-storage/gabion/internal/block
        primary:
          files: ["${base-path}/server/primary/**", "!$test"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/internal
            - github.com/gabion-storage/gabion/server/iosched
            - github.com/gabion-storage/gabion/server/replica/replicaio
            - github.com/gabion-storage/gabion/server/primary
          deny: *module
        # The core is pure: no sync, os, net, randomness or clock. A "$" excludes subpackages.
        primary-core:
          files: ["**/server/primary/core/*.go", "!$test"]
          list-mode: strict
          allow:
            - github.com/gabion-storage/gabion/internal/text
            - cmp
            - crypto/subtle
            - errors
            - fmt
            - iter
            - math$
            - math/bits
            - slices
            - strings
            - time # for Duration; forbidigo denies the clock and timers
            - github.com/gabion-storage/gabion/internal/block
            - github.com/gabion-storage/gabion/server/replica/replicaio # to describe a replica; the core starts nothing
            - github.com/gabion-storage/gabion/server/primary/internal/window
        # The CSI services see neither Kubernetes nor the servers.
        csi-services:
          files: ["${base-path}/csi/driver/**", "${base-path}/csi/controller/*.go", "${base-path}/csi/node/**", "${base-path}/csi/mount/**"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/internal
            - github.com/gabion-storage/gabion/csi/driver
            - github.com/gabion-storage/gabion/csi/controller
            - github.com/gabion-storage/gabion/csi/node
            - github.com/gabion-storage/gabion/csi/mount
            - github.com/gabion-storage/gabion/csi/internal
            - github.com/gabion-storage/gabion/raft/apiclient
            - github.com/gabion-storage/gabion/raft/client
            - github.com/gabion-storage/gabion/raft/metapb
          deny: *module
        # Apply sees no clock, randomness or I/O: times and ids come in the command.
        metadata:
          files: ["**/raft/metadata/**", "**/raft/placement/**", "**/raft/internal/planner/**", "**/raft/internal/inventory/**", "**/raft/internal/query/**", "**/raft/internal/space/**", "**/raft/eventlog/**", "!$test"]
          list-mode: lax
          allow:
            - github.com/gabion-storage/gabion/internal/detail
            - github.com/gabion-storage/gabion/internal/fill
            - github.com/gabion-storage/gabion/internal/remedy
            - github.com/gabion-storage/gabion/internal/sumpage
            - github.com/gabion-storage/gabion/internal/text
            - github.com/gabion-storage/gabion/internal/block
            - github.com/gabion-storage/gabion/raft/metapb
            - github.com/gabion-storage/gabion/raft/metadata
            - github.com/gabion-storage/gabion/raft/placement
            - github.com/gabion-storage/gabion/raft/internal/query
            - github.com/gabion-storage/gabion/raft/internal/space
            - github.com/gabion-storage/gabion/raft/eventlog
          deny:
            - {pkg: github.com/gabion-storage/gabion, desc: "not below this layer; see ARCHITECTURE.md"}
            - {pkg: math/rand, desc: "the state machine is deterministic"}
            - {pkg: crypto/rand, desc: "the state machine is deterministic"}
            - {pkg: os, desc: "the state machine does no I/O"}
            - {pkg: net, desc: "the state machine does no I/O"}
        raft-units:
          files: ["**/raft/internal/**"]
          list-mode: lax
          deny: [{pkg: github.com/gabion-storage/gabion/raft/service, desc: "the service imports its units, not the reverse"}]

  exclusions:
    generated: lax
    presets: [std-error-handling] # Close, Flush, Print: durability relies on Sync
    rules:
      - path-except: server/primary/core/
        linters: [forbidigo]
      - path: _test\.go$
        linters: [errcheck, errorlint]
      # A bare receive only waits for completion; it need not check the result.
      - linters: [errcheck]
        source: ^\s*<-
      # Scenarios are easier to read unsplit, so their limits are doubled.
      - path: _test\.go$
        linters: [funlen]
        text: "is too long \\((7[1-9]|[89][0-9]|1[0-3][0-9]) >"
      - path: _test\.go$
        linters: [revive]
        text: "file-length-limit|context-as-argument"
