package pb

import "strings"

// Samples in which gateways report the use of a model since their previous report. The subject is a TokenAccount.
const (
	MetricPromptTokens     = "prompt-tokens"
	MetricCompletionTokens = "completion-tokens"
	MetricClientRequests   = "client-requests"
)

// MaxTokenSubject limits the length of TokenAccount.Subject, in bytes.
const MaxTokenSubject = 5*maxTokenName + 4

const maxTokenName = 128

// TokenAccount identifies whose requests and tokens are counted.
type TokenAccount struct {
	Namespace string // of the job that served the request
	Model     string
	Client    string // the accessor of an ACL token, or the subject of a JWT

	Person, Key string // see ResolveTokenReply
}

// Clipped returns a with names that fit into a sample.
func (a TokenAccount) Clipped() TokenAccount {
	clip := func(s string) string {
		return strings.ToValidUTF8(separators.Replace(s[:min(len(s), maxTokenName)]), "")
	}
	return TokenAccount{clip(a.Namespace), clip(a.Model), clip(a.Client), clip(a.Person), clip(a.Key)}
}

var separators = strings.NewReplacer("\x00", "", "\t", "")

// Subject returns the account as the value of Sample.Of.
func (a TokenAccount) Subject() string {
	subject := a.Namespace + " " + a.Model + " " + a.Client
	if a.Person != "" {
		subject += "\t" + a.Person + "\t" + a.Key
	}
	return subject
}

// ParseTokenAccount is the inverse of TokenAccount.Subject.
func ParseTokenAccount(subject string) (a TokenAccount) {
	a.Namespace, subject, _ = strings.Cut(subject, " ")
	a.Model, subject, _ = strings.Cut(subject, " ")
	a.Client, subject, _ = strings.Cut(subject, "\t")
	a.Person, a.Key, _ = strings.Cut(subject, "\t")
	return a
}
