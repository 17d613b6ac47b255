package cluster

// Action is a named command that users can run inside a task (Nomad: action block).
type Action struct {
	Name    string
	Command string
	Args    []string
}
