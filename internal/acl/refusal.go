package acl

import (
	"fmt"
	"strings"

	"github.com/rxvision/rxvision/internal/errtext"
)

// Lack describes a capability that the identity lacks, such as `submit-job in namespace "default"`. The arguments are
// those of Allow; leave empty what the caller must not learn. The text also lists where the identity has the
// capability, which its own policies reveal anyway.
func (a *ACL) Lack(c Capability, namespace, name string) string {
	k := requirements[c].kind
	switch {
	case c == Management:
		return "a management token"
	case k == nil || k.name == nil:
		return string(c)
	case k == variablesKind && name != "":
		return fmt.Sprintf("%s for %q in namespace %q", c, errtext.Clip(name), errtext.Clip(namespace))
	case k == variablesKind:
		return string(c)
	}

	text := string(c)
	preposition := "for"
	if k == namespaceKind {
		preposition = "in"
		name = namespace
	}
	if name != "" {
		text += fmt.Sprintf(" %s %s %q", preposition, strings.ReplaceAll(k.block, "_", " "), errtext.Clip(name))
	}
	if held := a.Patterns(c); len(held) > 0 {
		text += fmt.Sprintf(" (the token has it only %s %s)", preposition, errtext.Names(held))
	}
	return text
}
