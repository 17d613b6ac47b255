package batch

// On a node, a worker asks the agent before each connection to a bucket. It sends the IP address and port as a line to
// a Unix socket. The agent answers with EgressAllowed or with its reason to refuse, and closes the connection.
const (
	// EgressVariable holds the path of the socket. A job cannot set it.
	EgressVariable = "RXVISION_EGRESS_SOCKET"
	// EgressSocket is the name of the socket in the task's secrets directory.
	EgressSocket = "egress.sock"
	// EgressAllowed is the answer that permits a connection.
	EgressAllowed = "allowed"
)
