module github.com/rxvision/rxvision/tools/test/nomad-api-suite/shim

go 1.26.0
