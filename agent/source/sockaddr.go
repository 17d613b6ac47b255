package source

import (
	"net/http"
	"text/template/parse"

	sockaddr "github.com/hashicorp/go-sockaddr/template"
)

const maxSockaddrBytes = 1024

// evaluateSockaddr evaluates the argument of a template's sockaddr function. The renderer cannot do so, because it does
// not see the node's network interfaces. The argument must be one pipeline of go-sockaddr's functions, so that it
// cannot loop or allocate much memory.
func evaluateSockaddr(pipeline string) (*Response, error) {
	if len(pipeline) > maxSockaddrBytes {
		return nil, rejectf("the argument of sockaddr is longer than %d bytes", maxSockaddrBytes)
	}
	text := "{{ " + pipeline + " }}"
	trees, err := parse.Parse("sockaddr", text, "", "",
		sockaddr.SourceFuncs, sockaddr.SortFuncs, sockaddr.FilterFuncs, sockaddr.HelperFuncs)
	if err != nil {
		return nil, rejectf("invalid argument of sockaddr: %w", err)
	}
	nodes := trees["sockaddr"].Root.Nodes
	if len(trees) != 1 || len(nodes) != 1 || nodes[0].Type() != parse.NodeAction {
		return nil, rejectf("the argument of sockaddr must be a single pipeline, such as GetPrivateIP")
	}
	result, err := sockaddr.Parse(text)
	if err != nil {
		return nil, rejectf("sockaddr failed: %w", err)
	}
	return newResponse(http.StatusOK, []byte(result)), nil
}
