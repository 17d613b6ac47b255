package oip

// Codes.
const (
	CodeUnknownSequence = "unknown_sequence"
	CodeRejectedInput   = "rejected_input"
)
