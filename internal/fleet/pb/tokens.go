package pb

import "strings"

// Samples in which gateways report the tokens since their previous report. The subject is a TokenAccount.
const (
	MetricPromptTokens     = "prompt-tokens"
	MetricCompletionTokens = "completion-tokens"
)

// MaxTokenSubject limits the length of TokenAccount.Subject, in bytes.
const MaxTokenSubject = 3*maxTokenName + 2

const maxTokenName = 128

// TokenAccount identifies whose tokens are counted.
type TokenAccount struct {
	Namespace string // of the job that served the request
	Model     string
	Client    string // the accessor of an ACL token, or the subject of a JWT
}

// Clipped returns a with names that fit into a sample.
func (a TokenAccount) Clipped() TokenAccount {
	clip := func(s string) string { return strings.ToValidUTF8(s[:min(len(s), maxTokenName)], "") }
	return TokenAccount{clip(a.Namespace), clip(a.Model), clip(strings.ReplaceAll(a.Client, "\x00", ""))}
}

// Subject returns the account as the value of Sample.Of.
func (a TokenAccount) Subject() string { return a.Namespace + " " + a.Model + " " + a.Client }

// ParseTokenAccount is the inverse of TokenAccount.Subject.
func ParseTokenAccount(subject string) (a TokenAccount) {
	a.Namespace, subject, _ = strings.Cut(subject, " ")
	a.Model, a.Client, _ = strings.Cut(subject, " ")
	return a
}
