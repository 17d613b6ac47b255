// build.sh builds this version from its own go.mod and go.sum.
module github.com/rxvision/rxvision/tools/peers/packer

go 1.26.0

require github.com/hashicorp/packer v1.9.5
