module github.com/rxvision/rxvision/tools/nomad-api-suite/shim

go 1.26.0
