package source

import (
	"net/http"
	"text/template/parse"

	sockaddr "github.com/hashicorp/go-sockaddr/template"
)

const maxSockaddrBytes = 1024

// evaluateSockaddr evaluates the argument of a template's sockaddr function. The renderer cannot do so, because it does
// not see the node's network interfaces. The argument must be one flat pipeline of go-sockaddr's functions, so that
// it cannot loop or allocate much memory.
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
	if len(trees) != 1 || len(nodes) != 1 || !isFlatPipeline(nodes[0]) {
		return nil, rejectf("the argument of sockaddr must be a single pipeline without parentheses, such as GetPrivateIP")
	}
	result, err := sockaddr.Parse(text)
	if err != nil {
		return nil, rejectf("sockaddr failed: %w", err)
	}
	return newResponse(http.StatusOK, []byte(result)), nil
}

// isFlatPipeline reports whether n is a pipeline that contains no other. Each level of nesting could multiply the size
// of a string.
func isFlatPipeline(n parse.Node) bool {
	action, ok := n.(*parse.ActionNode)
	if !ok {
		return false
	}
	for _, cmd := range action.Pipe.Cmds {
		for _, arg := range cmd.Args {
			if arg.Type() == parse.NodePipe || arg.Type() == parse.NodeChain {
				return false
			}
		}
	}
	return true
}
